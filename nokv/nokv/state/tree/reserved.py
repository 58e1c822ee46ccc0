"""The reserved directory `/.nokv`, which listings leave out.

See docs/reference/rules.md: reserved names.
"""

from __future__ import annotations

from nokv.state.context import DIRECTORY, enter, load_dentry, load_inode
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Inode, decode_count
from nokv.state.store.txn import Txn
from nokv.types.tokens import PRIVATE_PREFIX
from nokv.types.values import ROOT_INODE, ROOT_VIEW

NAME = b".nokv"
MODE = 0o1777


def reserved_in(source: Source, view: int, directory: int) -> tuple[int, int] | None:
    """Return (view, inode) of the reserved directory if `directory` is `/` or a clone of it.

    A directory of this name that the cluster did not create is an ordinary one.
    """
    if directory != ROOT_INODE:
        return None
    made = source.get(Family.META, keys.RESERVED)
    dentry = load_dentry(source, view, directory, NAME) if made is not None else None
    if made is None or dentry is None or dentry.inode != decode_count(made):
        return None
    return enter(view, dentry)


def would_be_for_private_copies(txn: Txn, parent: tuple[int, int], name: bytes, uid: int) -> bool:
    """Whether a directory with this parent, name and owner is the user's `/.nokv/run-UID`.

    Shards other than 0 do not know the paths of their trees. There, the parent must have the owner
    and mode of the reserved directory. A token's private workspace may lie in between.
    """
    if name != b"run-%d" % uid:
        return False
    record = txn.view(parent[0])
    if record is not None and record.scope and record.holder and parent[1] == record.root:
        parent = record.holder[:2] if record.holder[2].startswith(PRIVATE_PREFIX) else parent
    if txn.number:
        inode = load_inode(txn, *parent)
        return inode is not None and (inode.uid, inode.mode) == (0, DIRECTORY | MODE)
    top = load_dentry(txn, ROOT_VIEW, ROOT_INODE, NAME)
    return top is not None and enter(ROOT_VIEW, top) == parent


def is_for_private_copies(txn: Txn, view: int, directory: Inode) -> bool:
    """Whether a directory is the one for the private copies of its owner."""
    return would_be_for_private_copies(txn, (view, directory.parent), directory.name, directory.uid)
