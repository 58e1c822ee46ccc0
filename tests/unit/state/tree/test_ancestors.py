"""The cached ancestors of an inode follow its moves."""

from tests.unit.state.shard import Shard, at

from nokv.types.commands import Rename
from nokv.types.values import ROOT_INODE, ROOT_VIEW


def test_a_moved_file_has_its_new_ancestors():
    """A watch of a file needs them to find the events from before a rollback."""
    shard = Shard()
    old, new, file = shard.mkdir("old").inode, shard.mkdir("new").inode, shard.create("old/f").inode
    assert shard.machine.directories(ROOT_VIEW, file) == (file, old, ROOT_INODE)
    shard.do(Rename(at("old"), b"f", at("new"), b"f"))
    assert shard.machine.directories(ROOT_VIEW, file) == (file, new, ROOT_INODE)
