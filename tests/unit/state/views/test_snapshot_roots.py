"""A snapshot stays open to those who can reach its directory, whatever inode that has now."""

import pytest
from tests.unit.state.ops.names.test_replace import Replacing
from tests.unit.state.shard import ALICE, BOB, ROOT, at

from nokv.types.commands import RemoveTree, Rename, SetAttr
from nokv.types.trash import RestoreTrash
from nokv.types.values import Caller
from nokv.types.views import (
    Clone,
    ListSnapshots,
    Rollback,
    SnapshotCreate,
    SnapshotDelete,
    WorkspaceCreate,
)

DAY_NS = 86_400 * 10**9
READER = Caller(4000, 4000)


class Project(Replacing):
    """Bob's directory m/p with Alice's directory d, of which root made the snapshot s."""

    def __init__(self, *, workspace=False):
        super().__init__()
        self.mkdir("m", 0o777)
        self.mkdir("m/p", 0o777, BOB)
        if workspace:
            self.do(WorkspaceCreate(at("m/p"), b"d", 0o755), ALICE)
        else:
            self.mkdir("m/p/d", 0o755, ALICE)
        self.keep("m/p/d", "s")

    def keep(self, path, name, caller=ROOT):
        self.do(SnapshotCreate(at(path), name, b"/" + path.encode(), DAY_NS), caller)

    def back(self, path, name, caller=ROOT):
        above, _, last = path.rpartition("/")
        self.do(Rollback(at(above), last.encode(), name, b"/" + path.encode(), DAY_NS), caller)

    def is_open(self, caller=READER, name="s"):
        self.check()
        return name in [row.name for row in self.read(ListSnapshots(), caller).rows]


CHANGES = {
    "replace": lambda shard: shard.replace("m/p/d", ["f"]),
    "rollback": lambda shard: shard.back("m/p/d", "s"),
    "undo": lambda shard: shard.undo(shard.replace("m/p/d", ["f"]).replaced),
}


@pytest.mark.parametrize("second", CHANGES)
@pytest.mark.parametrize("first", CHANGES)
def test_a_directory_with_new_contents_is_found_after_a_rename(first, second):
    shard = Project()
    CHANGES[first](shard)
    CHANGES[second](shard)
    shard.do(Rename(at("m/p"), b"d", at("m/p"), b"e"))
    shard.do(Rename(at("m"), b"p", at("m"), b"q"))
    assert shard.is_open()
    shard.do(SetAttr(at("m/q"), mode=0o700))
    assert not shard.is_open()


def test_old_contents_that_were_restored_elsewhere_do_not_open_it():
    shard = Project()
    old = shard.replace("m/p/d", ["f"]).replaced
    shard.do(RestoreTrash(old.view, old.trash, parent=at("m"), name=b"old"))
    shard.keep("m/old", "of-old")
    shard.do(SetAttr(at("m/p"), mode=0o700))
    assert not shard.is_open()
    assert shard.is_open(name="of-old")


@pytest.mark.parametrize("workspace", [False, True])
@pytest.mark.parametrize("who", [ROOT, BOB])
def test_after_a_rollback_of_the_parent(workspace, who):
    shard = Project(workspace=workspace)
    shard.keep("m/p", "all", BOB)
    for _ in range(2):
        shard.back("m/p", "all", who)
        assert shard.is_open(ALICE)
        assert shard.is_open() == (who is ROOT), "Bob may have reopened what Alice had closed"
    shard.do(SetAttr(at("m/p"), mode=0o700))
    assert not shard.is_open(ALICE)


def test_after_a_rollback_of_the_parent_to_before_a_replacement():
    shard = Project()
    shard.keep("m/p", "all")
    for _ in range(2):
        shard.replace("m/p/d", ["f"])
    shard.keep("m/p/d", "later")
    shard.back("m/p", "all")
    assert shard.is_open()
    assert shard.is_open(name="later")


def test_a_new_directory_or_a_clone_at_its_path_does_not_count():
    shard = Project()
    shard.keep("m/p", "all")
    shard.back("m/p", "all")
    shard.do(RemoveTree(at("m/p"), b"d"))
    shard.mkdir("m/p/d")
    assert not shard.is_open(ALICE)
    shard.do(RemoveTree(at("m"), b"p"))
    shard.do(Clone(at(), at("m"), b"p", "all"))
    assert not shard.is_open(ALICE)


def test_the_other_snapshots_follow_when_one_is_deleted():
    shard = Project()
    shard.keep("m/p/d", "t")
    shard.replace("m/p/d", ["f"])
    shard.do(SnapshotDelete("s"))
    shard.do(Rename(at("m/p"), b"d", at("m"), b"e"))
    assert shard.is_open(name="t")
    shard.do(SnapshotDelete("t"))
    shard.check()
