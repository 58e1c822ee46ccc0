"""Nobody reads in the history what was closed then, or has been closed since."""

import pytest
from tests.unit.state.files import stored
from tests.unit.state.remembering import Remembering, entry
from tests.unit.state.shard import ALICE, BOB, at

from nokv.errors import PermissionDenied, VersionNotPinned
from nokv.types.commands import Link
from nokv.types.copies import Copy
from nokv.types.diffs import Diff
from nokv.types.moments import ChangeHistory, HistoryChange, ListMoments
from nokv.types.reads import Access, BodyMap, Lookup, ReadDir
from nokv.types.trash import Trash
from nokv.types.values import At
from nokv.types.views import WorkspaceConvert


def team(kind="workspace", **how) -> Remembering:
    """Return Alice's /top/t/d/f, in directories that everybody may change."""
    shard = Remembering(**how)
    shard.mkdir("top", 0o777)
    top = "origin" if kind == "clone" else "top/t"
    (shard.workspace if kind == "workspace" else shard.mkdir)(top)
    shard.set(top, mode=0o777)
    shard.mkdir(f"{top}/d", 0o777, ALICE)
    shard.mkdir(f"{top}/private", 0o700, ALICE)
    shard.publish(f"{top}/d/f", stored(10), caller=ALICE, sha256=b"h" * 32)
    if kind == "clone":
        shard.clone(top, "top/t")
    return shard


def play(shard: Remembering, script: str) -> None:
    steps = {
        "rm": shard.remove,
        "mv": lambda path, to: shard.move(path, f"top/{to}"),
        "ln": lambda path, to: shard.do(Link(at(path), *entry(f"top/{to}"))),
        "chmod": lambda path, mode: shard.set(path, mode=int(mode, 8)),
        "mkdir": lambda path: shard.mkdir(path, 0o700, ALICE),
        "write": shard.write,
        "trash": lambda path: shard.do(Trash(*entry(path))),
        "convert": lambda path: shard.do(WorkspaceConvert(*entry(path))),
        "rollback": lambda path: (shard.snapshot(path, "s"), shard.roll_back(path, "s")),
    }
    for name, path, *rest in map(str.split, script.split(";")):
        steps[name](f"top/{path}", *rest)


OPEN = (
    *("rm t/d/f", "rm t/d", "rm t", "trash t/d/f", "trash t/d", "trash t", "mv t/d/f t/g"),
    *("mv t u", "rollback t", "chmod t/d/f 600; chmod t/d/f 644; rm t/d"),
    "ln t/d/f t/private/f",
)
CLOSED = (
    *("chmod t/d/f 600", "chmod t/d 700", "chmod t/d 755", "chmod t/d 1777"),
    *(
        f"{close}; {remove}"
        for close in ("chmod t/d/f 600", "chmod t/d 700", "mv t/d/f t/private/f")
        for remove in ("rm t/d", "rm t", "trash t/d")
    ),
    "chmod t/d/f 600; rm t/d/f",
    "mv t/d/f t/private/f; trash t/private/f",
    "mv t/d t/private/d; rm t/private/d",
    "mkdir t/new; mv t/d t/new/d; rm t/new",
    "ln t/d/f t/private/f; rm t/d",
    "ln t/d/f t/private/f; rm t/d/f; rm t/private/f",
    "mkdir new; mv t new/t; trash new/t",
    "rollback t; chmod t/d/f 600",
    "convert t/d; chmod t/d 700",
    "write t/d/new; mv t/d/new t/d/f; chmod t/d/f 600",
)


@pytest.mark.parametrize(
    "kind", ["directory", pytest.param("workspace", marks=pytest.mark.more), "clone"]
)
@pytest.mark.parametrize("script", OPEN + CLOSED)
def test_a_colleague_needs_the_last_rights_too(kind, script):
    shard = team(kind)
    file, version = shard.stat("top/t/d/f"), shard.record()
    play(shard, script)
    expected = None if script in OPEN else PermissionDenied
    for _ in "before", "after the reaper":
        for where in at("top/t/d/f"), At(file.view, file.inode):
            assert shard.outcome(BodyMap(where, 0, 10, version), BOB) is expected
            assert shard.outcome(Access(where, 4, version), BOB) is expected
            assert shard.outcome(BodyMap(where, 0, 10, version), ALICE) is None
        shard.reap()
    if expected:
        assert shard.fails(Copy(where, at("top"), b"copy", 0, 0o644, version), BOB) is expected


@pytest.mark.parametrize("path", ["top", "top/t", "top/t/d", "top/t/d/f"])
def test_what_was_closed_then_remains_closed(path):
    shard = team()
    shard.set(path, mode=0o700)
    file, version = shard.stat("top/t/d/f"), shard.record()
    shard.set(path, mode=0o777)
    for _ in "with", "without the history above the workspace":
        read = BodyMap(At(file.view, file.inode), 0, 10, version)
        assert shard.outcome(read, BOB) is PermissionDenied
        shard.do(ChangeHistory(at(), HistoryChange.FORGET))


def test_closed_contents_show_neither_map_nor_hash():
    shard = team()
    version = shard.record()
    shard.set("top/t/d/f", mode=0o600)
    for caller in ALICE, BOB:
        found = shard.read(Lookup(at("top/t/d"), b"f", version, 1 << 20), caller)
        (listed,) = shard.read(
            ReadDir(at("top/t/d"), plus=True, at_version=version), caller
        ).entries
        (row,) = shard.read(ListMoments(at("top/t/d/f")), caller).rows
        shown = found.chunks, found.access, found.attr.sha256, listed.attr.sha256, row.attr.sha256
        assert set(map(bool, shown)) == {caller is ALICE}


def test_a_workspace_reaches_further_back_than_the_directories_above():
    shard = team()
    directory, version = shard.stat("top/t/d"), shard.record()
    shard.remove("top/t/d")
    shard.do(ChangeHistory(at(), HistoryChange.FORGET))
    assert shard.times("top/t/d", BOB) == [version]
    shard.set("top", mode=0o755)
    assert (shard.times("top/t/d", ALICE), shard.times("top/t/d", BOB)) == ([version], [])
    above = At(directory.view, directory.inode, (b"..",))
    assert shard.outcome(ReadDir(above, at_version=version), ALICE) is PermissionDenied


def test_a_forgotten_workspace_is_listed_but_never_empty():
    shard = team()
    version = shard.record()
    shard.do(ChangeHistory(at("top/t"), HistoryChange.FORGET))
    shard.remove("top/t")
    shard.settle()
    page = shard.read(ReadDir(at("top"), plus=True, at_version=version))
    assert [one.name for one in page.entries] == [b"t"]
    assert shard.outcome(ReadDir(at("top/t"), at_version=version)) is VersionNotPinned


def test_no_pin_shares_a_moment_and_no_diff_reads_it():
    shard = team()
    version = shard.record()
    assert shard.pin() > version
    assert shard.outcome(Diff(at("top"), at("top"), version)) is VersionNotPinned
