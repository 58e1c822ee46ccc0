"""`nokv run` without a mount: what becomes of copies."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest
from tests.unit.cli.conftest import Done

from nokv import Client, connect, connect_sync
from nokv.cli.main import main
from nokv.cli.mount import run, run_command, run_decisions
from nokv.client.paths import at
from nokv.client.versions.private_copies import Runs
from nokv.types.commands import DelegateWrites
from nokv.types.values import Caller


@pytest.fixture
def fs(loopback: str) -> Iterator[Client]:
    with connect_sync(loopback) as found:
        found.mkdir("/.nokv", exist_ok=True)
        found.chmod("/.nokv", 0o1777)
        found.mkdir("/repo", exist_ok=True)
        yield found


@pytest.mark.parametrize("before", [[], ["--"], ["--name", "a"], ["--accept-if-ok", "--"]])
def test_the_options_of_the_command_are_its_own(
    before: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: list[list[str]] = []
    monkeypatch.setattr(run, "begin", lambda options: begun.append(options.command) or 0)
    assert main(["run", *before, "pytest", "-q", "--name", "b", "--", "c"]) == 0
    assert begun == [["pytest", "-q", "--name", "b", "--", "c"]]


@pytest.mark.parametrize("is_sandboxed", [False, True])
def test_a_merge_that_is_too_large_suggests_a_safe_accept(
    nokv: Callable[..., Done], fs: Client, monkeypatch: pytest.MonkeyPatch, is_sandboxed: bool
) -> None:
    monkeypatch.setattr("nokv.client.versions.merging.merger.MERGE_STEPS_MAX", 1)
    copy = fs.runs.start("/repo", "large", sandboxed=is_sandboxed).copy
    for name in "xyz":
        fs.create(f"{copy}/{name}")
    done = nokv("run", "--merge", "large")
    fs.runs.discard("large")
    assert (done.code, "--accept large" in done.err) == (1, not is_sandboxed)


def test_the_list_shows_the_outcome(nokv: Callable[..., Done], fs: Client) -> None:
    fs.runs.start("/repo", "a", sandboxed=True)
    with fs.runs.working("a") as work:
        work.exit_code = 3
    [row], line = nokv("run", "--list", "--json").json(), nokv("run", "--list").out
    fs.runs.discard("a")
    assert [row[key] for key in ("state", "exit_code", "sandboxed", "merged")] == [
        "failed",
        3,
        True,
        False,
    ]
    assert {"failed", "3", "sandboxed"} <= set(line.split())


@pytest.mark.parametrize(("commands", "is_partial"), [(1, False), (2, False), (1, True)])
def test_merge_if_ok_keeps_a_copy_that_is_still_of_use(
    fs: Client, loopback: str, monkeypatch: pytest.MonkeyPatch, commands: int, is_partial: bool
) -> None:
    async def merge(*arguments, real=Runs.merge, **options):
        repository = Mock(is_partial=is_partial)
        return (await real(*arguments, **options))._replace(left_out=(), repositories=(repository,))

    async def perform(_fs, merging, *_) -> int:
        await merging(on_plan=None)
        return 0

    async def end(options) -> int:
        async with connect(loopback) as client:
            for _ in range(commands):
                async with client.runs.working(copy.name):
                    pass
            return await run_command._merge_at_end(client, copy, options)

    copy = fs.runs.start("/repo")
    monkeypatch.setattr(Runs, "merge", merge)
    monkeypatch.setattr("nokv.cli.namespace.merge.perform", perform)
    monkeypatch.setattr(run, "begin", lambda options: asyncio.run(end(options)))
    assert main(["run", "--merge-if-ok", "true"]) == 0
    kept = fs.runs.list()
    for one in kept:
        fs.runs.discard(one.name)
    assert bool(kept) == (commands > 1 or is_partial)


def test_every_named_copy_is_discarded(nokv: Callable[..., Done], fs: Client) -> None:
    for name in "abc":
        fs.runs.start("/repo", name)
    done = nokv("run", "--discard", "a", "none", "b")
    assert (done.code, "none" in done.err) == (1, True)
    [row] = nokv("run", "--list", "--json").json()
    assert (row["name"], row["path"], row["copy"]) == ("c", "/repo", "/.nokv/run-0/c")
    fs.create("/.nokv/run-0/c/new")
    [row] = nokv("run", "--diff", "c", "--json").json()
    assert (row["change"], row["path"]) == ("A", "new")
    for decision in ("--list", "--diff=c", "--accept=c", "--shell=c"):
        assert nokv("run", decision, "d").code == 2
    assert [copy.name for copy in fs.runs.list()] == ["c"]


def test_a_refusal_leads_to_the_copy(nokv: Callable[..., Done], fs: Client) -> None:
    copy = fs.runs.start("/repo")
    fs.create(f"{copy.copy}/new")
    fs.rename("/repo", "/renamed")
    fs.create("/renamed/cache")
    done = nokv("run", "--accept", copy.name, "--from", "/renamed")
    assert (done.code, "A  cache" in done.err, "--merge" in done.err) == (1, True, True)
    assert f"--merge {copy.name} --from /renamed" in done.err
    assert f"--discard {copy.name}" in done.err
    fs.unlink("/renamed/cache")
    assert nokv("run", "--accept", copy.name, "--from", "/renamed").code == 0
    assert fs.listdir("/renamed") == ["new"]


def test_the_snapshot_of_a_copy_is_not_deleted_by_mistake(nokv) -> None:
    with connect_sync() as fs:
        fs.mkdir("/.nokv", 0o1777, exist_ok=True)
        fs.mkdir("/tidy")
        run = fs.runs.start("/tidy", "work")
        fs.snapshots.create("/tidy", f"{run.snapshot}-not")
        assert nokv("snapshot", "delete", run.snapshot, f"{run.snapshot}-not").code == 1
        assert [one.name for one in fs.snapshots.list("/tidy")] == [run.snapshot]
        fs.runs.discard("work")


def test_hidden_directories_do_not_displace_other_changes(nokv, fs: Client) -> None:
    fs.mkdir("/busy/.git", parents=True)
    copy = fs.runs.start("/busy")
    fs.bulk_create("/busy/.git", map(str, range(run_decisions.SHOWN_MAX)))
    fs.create("/busy/main.c")
    assert "main.c" in nokv("run", "--accept", copy.name).err
    fs.runs.discard(copy.name)


def test_an_incomplete_copy_is_shown_and_needs_force(nokv, fs: Client) -> None:
    async def die_as_holder() -> None:
        async with connect(caller=Caller()) as holder:
            await holder.core.propose(DelegateWrites(at(copy.copy), 0), (), 20)

    def marks() -> list[bool]:
        runs, views = nokv("run", "--list", "--json"), nokv("workspace", "list", "--json")
        return [
            *(row["incomplete"] for row in runs.json() if row["name"] == "cut"),
            *(row["incomplete"] for row in views.json() if row["path"] == copy.copy),
            "incomplete" in nokv("run", "--list").out,
            "incomplete" in nokv("run", "--diff", "cut").err,
        ]

    fs.mkdir("/cut")
    copy = fs.runs.start("/cut", "cut")
    fs.create(f"{copy.copy}/new")
    assert marks() == [False] * 4
    asyncio.run(die_as_holder())
    assert marks() == [True] * 4
    done = nokv("run", "--accept", "cut")
    assert (done.code, "--accept cut --force" in done.err, fs.listdir("/cut")) == (1, True, [])
    assert nokv("run", "--force", "--accept-if-ok", "true").code == 2
    assert nokv("run", "--merge", "cut").code == 1
    assert nokv("run", "--merge", "cut", "--force", "--dry-run").code == 0
    assert nokv("run", "--accept", "cut", "--force").code == 0
    assert fs.listdir("/cut") == ["new"]
