"""The examples of the manual run as they are written, in their order."""

from __future__ import annotations

import ast
import asyncio
import codeop
import inspect
import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.manual import transcripts

import nokv
from nokv.local.cluster import LocalCluster, probe
from nokv.types.formats import RELEASED_FORMATS

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("quiet", "clients_end")]

ROOT = Path(__file__).parents[2]

PYTHON = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)


@pytest.fixture(autouse=True)
def _here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nokv_cluster: LocalCluster
) -> Iterator[None]:
    """Commands find `nokv`, the cluster and the local files; other tests find nothing of theirs."""
    monkeypatch.setenv("NOKV_CLUSTER", nokv_cluster.addresses)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run-7").mkdir()
    (tmp_path / "run-7" / "meta.json").write_bytes(b"{}")
    yield
    with nokv.connect_sync(nokv_cluster.addresses) as fs:
        for snapshot in fs.snapshots.list():
            if snapshot.path.startswith((b"/models/", b"/sdk/")):
                fs.snapshots.delete(snapshot.name)
        for path in ("/models", "/sdk", "/file", "/tables", "/hello"):
            if fs.exists(path):
                fs.trash.empty([fs.trash.put(path)])


def section(page: str, first: str, last: str) -> str:
    """The text of a page from one heading up to another one."""
    text = (ROOT / page).read_text(encoding="utf-8")
    assert f"\n## {first}\n" in text
    assert f"\n## {last}\n" in text
    return text.partition(f"\n## {first}\n")[2].partition(f"\n## {last}\n")[0]


def run_shell(text: str) -> None:
    """Run the commands of a text on the shared cluster. tests/manual runs whole pages."""
    transcripts.compare(text, transcripts.run_here(text))


def run_python(text: str, cluster: LocalCluster) -> None:
    """Run each block of Python; one that awaits finds a client as `fs`."""
    blocks = PYTHON.findall(text)
    assert blocks
    for block in blocks:
        paste(block)
        code = compile(block, block, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        scope = {"nokv": nokv}
        if code.co_flags & inspect.CO_COROUTINE:
            asyncio.run(run_awaiting(code, scope, cluster))
        else:
            exec(code, scope)
        if "test_my_code" in scope:
            scope["test_my_code"](cluster)


def paste(block: str) -> None:
    """Compile a block line by line, as `python -m asyncio` does."""
    compiler, typed = codeop.CommandCompiler(), list[str]()
    compiler.compiler.flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    for line in [*block.splitlines(), ""]:
        typed.append(line)
        if compiler("\n".join(typed)) is not None:
            typed.clear()


async def run_awaiting(code: object, scope: dict[str, object], cluster: LocalCluster) -> None:
    async with nokv.connect(cluster.addresses) as fs:
        names = scope | {"fs": fs}
        await eval(code, names)
        await names["fs"].close()


@pytest.mark.long
def test_getting_started() -> None:
    run_shell(section("docs/tutorials/getting-started.md", "Publish a directory", "Mount it"))


@pytest.mark.long
def test_the_page_about_tokens(nokv_cluster: LocalCluster) -> None:
    text = (ROOT / "docs/guides/tokens.md").read_text(encoding="utf-8")
    config = nokv_cluster.folder.first_path / "node.toml"
    operated = re.sub(r"token (create|extend|list|revoke)\b", rf"\g<0> --config {config}", text)
    run_shell(re.sub(r"/(agents|datasets)\b", r"/models/\1", operated))


@pytest.mark.more
def test_the_example_of_a_draft(nokv_cluster: LocalCluster) -> None:
    text = (ROOT / "docs/guides/training.md").read_text(encoding="utf-8")
    run_python(text.replace("/team/", "/drafted/"), nokv_cluster)


def test_the_guide_to_the_sdk(nokv_cluster: LocalCluster) -> None:
    run_python((ROOT / "docs/guides/sdk.md").read_text(encoding="utf-8"), nokv_cluster)


def test_the_metrics_that_operators_watch(nokv_cluster: LocalCluster) -> None:
    text = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    text = text.partition("\n## Mounts\n")[0]
    named = set(re.findall(r"`(nokv_[a-z_]+[a-z])(?:\{\w+\})?`", text))
    named -= {"nokv_tls_expires_seconds", "nokv_tls_client_expires_seconds"}  # only with TLS
    shown: set[str] = set()
    for member in nokv_cluster.members:
        status, page = probe(member.http_address, "/metrics")
        assert status == 200
        shown |= set(re.findall(r"^# TYPE (\w+)", page.decode(), re.MULTILINE))
    assert len(named) > 30
    assert named <= shown


@pytest.mark.parametrize("state_format", RELEASED_FORMATS)
def test_the_pages_have_all_that_a_release_showed(
    nokv_cluster: LocalCluster, state_format: int
) -> None:
    path = ROOT / "tests" / "fixtures" / f"interface-format-{state_format}.txt"
    lines = path.read_text(encoding="utf-8").splitlines()
    released = {name: set(words.split()) for name, words in (one.split(": ") for one in lines)}
    address = nokv_cluster.folder.member(nokv_cluster.leader()).http_address
    status, metrics = (probe(address, page)[1].decode() for page in ("/status", "/metrics"))
    series = re.findall(r"^(\w+(?:{.*})?) ", metrics, re.MULTILINE)
    assert released["/metrics"] <= {re.sub('="[^"]*"', "", one) for one in series}
    assert released["/status"] <= set(keys(json.loads(status)))


def keys(value: object, above: str = "") -> Iterator[str]:
    """Yield the keys of a JSON value, also those of objects in objects and lists."""
    if isinstance(value, list):
        for one in value:
            yield from keys(one, above)
    elif isinstance(value, dict):
        for key, one in value.items():
            yield above + key
            yield from keys(one, f"{above}{key}.")
