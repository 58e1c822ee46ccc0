"""List who holds or waits for the locks below a path (docs/reference/rules.md: Clients)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import islice
from typing import Any

from nokv.state.arguments import check_at
from nokv.state.context import is_alive, is_directory, need_inode
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.txn import Txn
from nokv.state.tree.clients import client_of
from nokv.state.tree.inode_names import names_by_inode, names_of
from nokv.state.tree.lock_tables import load_table
from nokv.state.tree.locks import Hold, Wait
from nokv.state.tree.permissions import R, may
from nokv.state.tree.reachability import is_below, may_reach
from nokv.state.tree.resolve import resolve
from nokv.state.tree.token_cover import Place, cover_of
from nokv.types.clients import LOCK_ROWS_MAX, LOCK_TABLES_MAX, ListLocks, LockRow, LocksReply
from nokv.types.limits import LOCK_OFFSET_END
from nokv.types.locks import TO_THE_END, LockKind
from nokv.types.values import Caller


def list_locks(txn: Txn, caller: Caller, request: ListLocks) -> LocksReply:
    """Answer `ListLocks`. It leaves out the files whose names the caller cannot list."""
    check_at(request.at)
    found = resolve(txn.present, caller, 0, request.at)
    top, is_cut = (found.view, found.ino), False
    files = {top: b""}
    if is_directory(found.inode):
        tables = txn.present.scan(Family.LOCK, b"", keys.LOCK_INDEX)
        locked = [keys.lock_parts(key)[:2] for key, _ in islice(tables, LOCK_TABLES_MAX + 1)]
        is_cut = len(locked) > LOCK_TABLES_MAX
        files |= _paths_below(txn, caller, top, locked[:LOCK_TABLES_MAX])
    rows = list(islice(_rows(txn, caller, files, request.client), LOCK_ROWS_MAX + 1))
    return LocksReply(tuple(rows[:LOCK_ROWS_MAX]), is_cut or len(rows) > LOCK_ROWS_MAX)


def _paths_below(txn: Txn, caller: Caller, top: Place, locked: list[Place]) -> dict[Place, bytes]:
    source, cover = txn.present, cover_of(txn.present, caller)
    top_bytes = len(path_of(source, *top).rstrip(b"/")) + 1
    names_in = cache(partial(names_by_inode, txn))

    @cache
    def path_to(directory: Place) -> bytes | None:
        if not (may_reach(source, caller, *directory) and is_below(source, top, *directory)):
            return None
        is_listable = may(need_inode(source, *directory), caller, R)
        return path_of(source, *directory).rstrip(b"/") + b"/" if is_listable else None

    paths: dict[Place, bytes] = {}
    for view, ino in dict.fromkeys(locked):
        if not is_alive(source, view) or (cover is not None and not cover.has(view)):
            continue
        for directory, known in names_of(source, view, ino):
            if (path := path_to(directory)) is not None:
                for name in [known] if known else names_in(directory).get(ino, ()):
                    paths.setdefault((view, ino), (path + name)[top_bytes:])
    return paths


def _rows(txn: Txn, caller: Caller, files: dict[Place, bytes], only: str) -> Iterator[LockRow]:
    clients = cache(partial(client_of, txn.present))
    for place, path in sorted(files.items(), key=lambda one: one[1]):
        for kind in LockKind:
            table = load_table(txn.present, *place, kind)
            ranges: list[Hold | Wait] = [*table.holds, *table.waits]
            for one in ranges:
                if only in {"", clients(one.session).id}:
                    yield LockRow(
                        path,
                        kind,
                        one.write,
                        one.start,
                        TO_THE_END if one.end == LOCK_OFFSET_END else one.end - one.start,
                        isinstance(one, Wait),
                        isinstance(one, Hold) and one.is_cached,
                        one.uid,
                        one.pid,
                        one.since_ns,
                        one.session,
                        clients(one.session).shown_to(caller.token),
                    )


HANDLERS: dict[type, Callable[[Txn, Caller, Any], Any]] = {ListLocks: list_locks}
