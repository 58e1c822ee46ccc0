"""The files that use foreign objects."""

from __future__ import annotations

from collections.abc import Iterator

from nokv.errors import InvalidArgument, NotFound
from nokv.types.limits import PAGE_MAX
from nokv.types.sources import FindForeign, ForeignReply, ForeignRow
from nokv.types.values import Caller
from nokv_model.core import access
from nokv_model.core.access import R, X
from nokv_model.core.snapshot_access import may_reach, require_open
from nokv_model.core.state import State
from nokv_model.core.tree import NOBODY, Forest, Inode

File = tuple[Inode, bytes, bool]
"""A file under one of its names, that name's path, and whether it is in the trash."""


def find_foreign(state: State, cluster_ns: int, caller: Caller, read: FindForeign) -> ForeignReply:
    """Return all rows as one page, with a row for each name of a file."""
    if not 1 <= read.limit <= PAGE_MAX:
        message = "a page out of range"
        raise InvalidArgument(message)
    if read.snapshot:
        snapshot = state.snapshot(read.snapshot, cluster_ns)
        if snapshot is None:
            message = "no such snapshot"
            raise NotFound(message)
        require_open(state, caller, snapshot)
        top = snapshot.shown.inodes[snapshot.root]
        files = _below(snapshot.shown, caller, top, snapshot.path.rstrip(b"/"))
    else:
        files = _in_view(state.forest, caller, read.view)
    rows = (
        ForeignRow(file.view, file.number, run.foreign, path if path[:1] == b"/" else b"", in_trash)
        for file, path, in_trash in files
        for run in file.content
        if run.foreign is not None and access.allowed(caller, file, R)
    )
    return ForeignReply(tuple(dict.fromkeys(rows)), b"")


def _below(forest: Forest, caller: Caller, directory: Inode, path: bytes) -> Iterator[File]:
    """Yield what a caller reaches from a directory that has this path."""
    if access.allowed(caller, directory, X):
        for name, key in directory.entries.items():
            yield forest.inodes[key], path + b"/" + name, False
            yield from _below(forest, caller, forest.inodes[key], path + b"/" + name)


def _in_view(forest: Forest, caller: Caller, view: int) -> Iterator[File]:
    for file in (one for one in forest.inodes.values() if one.view == view):
        for key, name in file.names:
            directory = forest.inodes[key]
            owner = forest.owner_session(directory)
            if owner == NOBODY and access.owns(caller, file):
                yield file, b"", True
            elif not owner and (access.is_root(caller) or may_reach(forest, caller, key)):
                path = forest.path(directory).removesuffix(b"/") + b"/" + name
                yield file, path, False
