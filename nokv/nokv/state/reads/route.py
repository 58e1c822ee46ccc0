"""Where addresses leave this shard, and which directories are on other shards."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import NokvError, NotReady, Stale
from nokv.state.arguments import check_at
from nokv.state.context import READER, enter, load_dentry, need_inode, view_of
from nokv.state.ops.gc.collect_objects import counters_of
from nokv.state.ops.names.place_on_shard import shards_of
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import Shard
from nokv.state.store.printable import printable
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.resolve import resolve
from nokv.state.tree.shard_border import Border
from nokv.state.tree.shard_routes import placed_of
from nokv.state.tree.token_cover import ANCESTOR, cover_of
from nokv.types.shards import ListPlaced, Placed, PlacedReply, Route, Routed
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller, FileType


def route(source: Shard, caller: Caller, request: Route) -> Routed:
    """Answer `Route`. A path that cannot be walked to its end stays here, where it fails again."""
    at = request.at
    check_at(at)
    if source.number and (at.view, at.inode) == (ROOT_VIEW, ROOT_INODE) and at.path:
        name = at.path[0]
        if load_dentry(source, ROOT_VIEW, ROOT_INODE, name) is None:
            if name.isdigit() and int(name) > counters_of(source).newest_tree:
                message = f"directory {int(name)} is being made"
                raise NotReady(message)
            message = f"directory {printable(name)} was removed"
            raise Stale(message)
    if _border(source, caller, at) is not None:
        # From a placed directory, `..` leads away: the address of its parent is elsewhere.
        up = at.path[:1] == (b"..",)
        for used in range(int(up), len(at.path) + 1):
            follow = at.follow or used < len(at.path)
            start = replace(at, path=at.path[:used], follow=follow, top=min(at.top, used))
            found = _border(source, caller, start)
            if found is not None:
                return replace(found, used=used, lasting=_is_straight(source, start))
    return Routed(source.number, at, len(at.path), lasting=True)


def _is_straight(source: Shard, start: At) -> bool:
    """Whether a path leads down by names of directories alone, without links and `..`."""
    view, ino = start.view, start.inode
    for name in start.path:
        dentry = load_dentry(source, view, ino, name)
        if dentry is None or dentry.file_type != FileType.DIRECTORY:
            return False
        view, ino = enter(view, dentry)
    return not source.number


def _border(source: Shard, caller: Caller, at: At) -> Routed | None:
    try:
        resolve(source, caller, READER, at)
    except Border as border:
        return border.to
    except NokvError:
        pass
    return None


def list_placed(source: Shard, caller: Caller, _request: ListPlaced) -> PlacedReply:
    """Answer `ListPlaced`. Directories that the caller cannot reach have no path."""
    placed, cover = [], cover_of(source, caller)
    for number in placed_of(source):
        record = view_of(source, number)
        inode = need_inode(source, number, record.root)
        assert record.holder is not None, f"placed directory {number} has no name"
        shown = not caller.uid or may_reach(source, caller, *record.holder[:2])
        if cover is not None and not shown:
            if (number, ROOT_INODE) not in cover.ways:
                continue
            shown, inode = True, ANCESTOR
        path = path_of(source, number, record.root) if shown else b""
        mode = inode.mode & 0o7777
        placed.append(Placed(number, record.shard, path, mode, inode.uid, inode.gid))
    return PlacedReply(shards_of(source), tuple(placed), counters_of(source).newest_shard)


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {Route: route, ListPlaced: list_placed}
