"""Find the names of an inode of which only the number is known."""

from __future__ import annotations

from collections.abc import Iterator

from nokv.state.context import load_inode, names_inside, view_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import body_of, decode_dentry
from nokv.state.store.txn import Txn
from nokv.state.tree.token_cover import Place


def names_of(source: Source, view: int, ino: int) -> Iterator[tuple[Place, bytes]]:
    """Yield each directory that names an inode, and the name; empty if that needs a search."""
    record, inode = view_of(source, view), load_inode(source, view, ino)
    if ino == record.root:
        if record.holder is not None:
            yield record.holder[:2], record.holder[2]
    elif inode is not None and inode.parent:
        others = () if inode.nlink < 2 else names_inside(source, view, ino)
        for directory in sorted({inode.parent, *(one for one, _ in others)}):
            yield (view, directory), b"" if others else inode.name


def names_by_inode(txn: Txn, directory: Place) -> dict[int, list[bytes]]:
    """Return the names in a directory, without its grafts, by inode."""
    found: dict[int, list[bytes]] = {}
    prefix = keys.inode(*directory)
    for key, value in txn.scan(Family.DENTRY, prefix, keys.after_prefix(prefix)):
        txn.on_work()
        dentry = decode_dentry(body_of(value))
        if dentry.view is None:
            found.setdefault(dentry.inode, []).append(key[len(prefix) :])
    return found
