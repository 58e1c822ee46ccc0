"""Planted bugs: each takes one protection of the product away."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import msgspec
from tests.simulation.whole import peer_bugs
from tests.unit.rules import edited

import nokv.server.worker.garbage_collector
import nokv.state.machine
import nokv.state.ops.gc.collect_objects
import nokv.state.ops.set_lock
from nokv.client.watch import Watch
from nokv_fuse.files.lock_reclaims import LockReclaims
from nokv_fuse.files.page_merge import PageMerge
from nokv_fuse.live.open_file_checks import OpenFileChecks
from nokv_replication.group import Group


def _read_at_once(self: Group, done: Callable[[int], None]) -> None:
    done(self.status().applied_index)


def _forget_result(find_result: Callable[..., bytes | None]) -> Callable[..., None]:
    def find(*arguments: Any) -> None:
        find_result(*arguments)

    return find


def _without(read_guards: Callable[..., Any], **guard: object) -> Callable[..., Any]:
    return lambda source: msgspec.structs.replace(read_guards(source), **guard)


def _forget_published(_: object, first: int, end: int) -> Iterator[tuple[int, int]]:
    return iter([(first, end - 1)] if first < end else [])


def _skip_a_version(open_at: Callable[..., Any]) -> Callable[..., Any]:
    async def open_later(self: Watch, *arguments: Any) -> None:
        self._received += self._received > 0
        await open_at(self, *arguments)

    return open_later


BUGS: dict[str, tuple[Any, str, Any]] = {
    "stale read": (Group, "read_index", _read_at_once),
    "lost dedupe": (
        nokv.state.machine,
        "find_result",
        _forget_result(nokv.state.machine.find_result),
    ),
    "published uploads swept": (nokv.server.worker.garbage_collector, "gaps", _forget_published),
    "no floors": (
        nokv.state.ops.gc.collect_objects,
        "read_guards",
        _without(nokv.state.ops.gc.collect_objects.read_guards, floor=2**63 - 1),
    ),
    "no pins": (
        nokv.state.ops.gc.collect_objects,
        "read_guards",
        _without(nokv.state.ops.gc.collect_objects.read_guards, pins=lambda _view: ()),
    ),
    "lock for two": (nokv.state.ops.set_lock, "is_free", lambda _table, _request: True),
    "watch with a gap": (Watch, "_open_at", _skip_a_version(Watch._open_at)),
}
EDITS: dict[str, tuple[Any, str, str]] = {
    "a refused reclaim fences nothing": (
        LockReclaims._refused,
        'self._fence(file, getattr(error, "message", error))',
        "file.lock_session = None",
    ),
    "the check of an open file ignores a change": (
        OpenFileChecks._update,
        "file.adopt(body)",
        "body.close()",
    ),
    "pages of an older generation are published without a merge": (
        PageMerge.__init__,
        "changes.has_pages_before(epoch)",
        "False",
    ),
} | {name: one[1:] for name, one in peer_bugs.BUGS.items()}
"""For the workload `mounts`: a function, a text that occurs once in it, and that with the bug."""
NAMES = [*BUGS, *EDITS]
_PLANTED = ExitStack()


def plant(name: str) -> None:
    """Plant a bug in this process for good. Do nothing without a name."""
    if name in EDITS:
        _PLANTED.enter_context(edited(*EDITS[name]))
    elif name:
        setattr(*BUGS[name])
