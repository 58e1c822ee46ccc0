"""Remember which objects a token has published of each upload, until the collector has checked it.

A token may have stored others under the same upload. No file names those, so no quota counts them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.txn import Txn
from nokv.types.formats import NAMED_OBJECTS_FORMAT
from nokv.types.limits import PAGE_MAX, UINT63_MAX
from nokv.types.results import Done
from nokv.types.tokens import NAMED_OBJECT, ForgetNamed, ListNamed, NamedReply
from nokv.types.values import Caller, ObjectPart

PAGE_BYTES = 1 << 20


def remember(ctx: Context, upload: int, parts: Iterable[ObjectPart]) -> None:
    """Record the objects of an upload that is being published, if the caller is a token."""
    if ctx.caller.token and ctx.counters.format >= NAMED_OBJECTS_FORMAT:
        row = b"".join(NAMED_OBJECT.pack(p.chunk, p.block, p.piece, p.length) for p in parts)
        ctx.txn.set_row(Family.META, keys.named(ctx.session_id, upload), row)


def _rows(txn: Txn, *numbers: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield a page of the rows of a session, from a first upload to a last one."""
    session, first, last = (min(max(0, one), UINT63_MAX) for one in numbers)
    start, end = keys.named(session, first), keys.named(session, max(first, last + 1))
    return islice(txn.scan(Family.META, start, end), PAGE_MAX)


def forget_named(ctx: Context, op: ForgetNamed) -> Done:
    """Delete the rows of uploads that were checked."""
    for key, _ in list(_rows(ctx.txn, op.session, 0, op.last)):
        ctx.txn.delete_row(Family.META, key)
    return Done()


def list_named(txn: Txn, _caller: Caller, request: ListNamed) -> NamedReply:
    """Answer `ListNamed`."""
    found, n_bytes = [], 0
    for key, row in _rows(txn, request.session, request.first, request.last):
        found.append((int.from_bytes(key[-8:], "big"), bytes(row)))
        n_bytes += len(row)
        if n_bytes >= PAGE_BYTES:
            break
    return NamedReply(tuple(found))


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {ForgetNamed: forget_named}
READS: dict[type, Callable[[Txn, Caller, Any], Any]] = {ListNamed: list_named}
