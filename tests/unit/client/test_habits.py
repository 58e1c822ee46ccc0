"""The package as people use it at a prompt, in notebooks and in data loaders."""

from __future__ import annotations

import asyncio
import multiprocessing
import pickle
import pydoc
from collections.abc import Iterator
from importlib.metadata import version
from operator import methodcaller
from pathlib import Path

import pytest
from tests.unit.client.loopback import client, served

import nokv
from nokv import errors
from nokv.types.limits import STAGES_MAX


@pytest.fixture
def fs(tmp_path: Path) -> Iterator[nokv.Client]:
    with served(tmp_path) as address, nokv.connect_sync(address) as connected:
        yield connected


def test_the_package_shows_its_names() -> None:
    assert {*nokv.__all__, "__version__"} <= set(dir(nokv))
    assert nokv.__version__ == version("nokv")
    text = pydoc.plain(pydoc.render_doc(nokv))
    assert "connect_sync(cluster" in "".join(text.split())  # Python 3.13 wraps signatures
    assert "class Client(" in text


def test_errors_have_file_names(fs: nokv.Client) -> None:
    fs.create("/f")
    for call in (
        lambda: fs.read("/no"),
        lambda: fs.stat(path="/no"),
        lambda: list(fs.scandir("/no")),
        lambda: fs.open("/no"),
        lambda: fs.rename("/no", "/x"),
    ):
        with pytest.raises(FileNotFoundError) as caught:
            call()
        assert caught.value.filename == "/no"
    assert caught.value.filename2 == "/x"
    with pytest.raises(FileExistsError) as taken:
        fs.mkdir(b"/f")
    assert taken.value.filename == b"/f"
    assert pickle.loads(pickle.dumps(taken.value)).filename == b"/f"


def test_text_and_relative_paths_are_taken_as_they_are(fs: nokv.Client) -> None:
    fs.publish("/d", {Path("a/b"): b""})
    fs.write_text("/d/a/b", "ä", "latin-1")
    assert fs.read("/d/a/b") == b"\xe4"


@pytest.mark.parametrize("pattern", ["/*/*/f", "/**/f", "/a/*/f", "/?/b/*"])
def test_a_pattern_finds_the_same_in_a_snapshot(fs: nokv.Client, pattern: str) -> None:
    fs.publish("/a", {"b/f": b""})
    fs.snapshots.create("/a/b", "s")
    assert list(fs.at("s").glob(pattern)) == list(fs.glob(pattern)) == ["/a/b/f"]


def test_a_pinned_view_cannot_be_pickled(fs: nokv.Client) -> None:
    with fs.pinned() as view, pytest.raises(TypeError, match="snapshot"):
        pickle.dumps(view)


def test_a_client_works_in_spawned_workers(fs: nokv.Client) -> None:
    fs.mkdir("/d")
    fs.write_bytes("/d/f", b"contents")
    fs.snapshots.create("/d", "before")
    fs.unlink("/d/f")
    fs.write_bytes("/g", b"g")
    with multiprocessing.get_context("spawn").Pool(1) as workers:
        assert workers.apply(methodcaller("read", "/g"), (fs,)) == b"g"
        assert workers.apply(methodcaller("read", "/d/f"), (fs.at("before").within(20),)) == (
            b"contents"
        )
        (row,) = workers.apply(methodcaller("list"), (fs.snapshots,))
    assert row.path_text == "/d"


def test_a_forgotten_await_is_named() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            with pytest.raises(AttributeError, match=r"await nokv\.connect"):
                running.connect().listdir("/")  # type: ignore[attr-defined]
            with pytest.raises(TypeError, match="async with"), running.connect():  # type: ignore[attr-defined]
                pass
            await fs.create("/f")
            opening = fs.open("/f")
            with pytest.raises(AttributeError, match=r"await fs\.open"):
                opening.read()  # type: ignore[attr-defined]
            await (await opening).close()

    asyncio.run(main())


def test_errors_of_the_cluster_remain_themselves(fs: nokv.Client) -> None:
    with pytest.raises(errors.NotFound) as caught:
        fs.read("/no")
    assert caught.value.path == "/no"
    assert "/no" in str(caught.value)


def test_more_publishes_than_a_session_may_stage_take_turns() -> None:
    async def main() -> None:
        async with client() as (_, fs):
            names = [f"{number:03}" for number in range(2 * STAGES_MAX)]
            await asyncio.gather(*(fs.publish(f"/{one}", {"f": b""}, "replace") for one in names))
            assert await fs.listdir("/") == names

    asyncio.run(main())


def test_a_lock_of_the_past_is_refused() -> None:
    async def main() -> None:
        async with client() as (_, fs), fs.pinned() as past:
            with pytest.raises(errors.ReadOnly):
                async with past.lock("/"):
                    pass

    asyncio.run(main())


def test_fields_of_a_file_that_keeps_changing(monkeypatch: pytest.MonkeyPatch) -> None:
    getxattr = nokv.AsyncClient.getxattr

    async def after_an_append(fs, path, name):
        await fs.append(path, b"line")
        return await getxattr(fs, path, name)

    async def main() -> None:
        async with client() as (_, fs):
            await fs.create("/log")
            monkeypatch.setattr(nokv.AsyncClient, "getxattr", after_an_append)
            await fs.set_fields("/log", state="running")
            with pytest.raises(errors.DeadlineExceeded):
                await fs.within(0.2).set_fields("/log", state="done")
            assert await getxattr(fs, "/log", "user.fields") == b'{"state": "running"}'

    asyncio.run(main())
