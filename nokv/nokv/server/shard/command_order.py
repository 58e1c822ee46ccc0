"""Keeps the order of a session's commands that depend on each other, although one may be held back.

A client may send a command before it has the outcome of an earlier one, as `mkdir -p` does. The
leader learns too late that the earlier one is held back. So the later one waits for its outcome if
both name the same path, or one names a path below the other's.

Locks and the commands of write-back name no path here, because a holder needs them to end a recall.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from nokv.types.commands import Atomic, Command, Mkdir, Publish, Rename
from nokv.types.limits import DEPTH_MAX
from nokv.types.locks import CacheLock, ReclaimLocks, SetLock
from nokv.types.values import At

NAMES_MAX: Final = DEPTH_MAX
"""Names of one command that count. Only a large `Atomic` has more."""

_TOGETHER: Final = frozenset({Mkdir, Publish})
"""Many tasks send these for one path at once, and their order does not matter to them."""


class Turn:
    """A command without an outcome. Its paths are hashes, which include the session."""

    __slots__ = ("above", "followers", "holds", "kind", "paths", "seq")

    def __init__(self, command: Command) -> None:
        self.seq: Final = command.seq
        self.kind: Final = type(command.op)
        self.followers: Final[list[Callable[..., None]]] = []
        """Functions that receive `is_applied`."""
        self.holds = 0
        """How often a delegation has held it back."""
        self.paths: Final[set[int]] = set()
        self.above: Final[set[int]] = set()
        """The directories on the way to the paths."""
        for at, last in _addresses(command.op):
            path = hash((command.session, at.view, at.inode))
            for name in ((*at.path, last) if last else at.path)[:NAMES_MAX]:
                self.above.add(path)
                path = hash((path, name))
            self.paths.add(path)
            if len(self.paths) + len(self.above) >= NAMES_MAX:
                break


class Order:
    """The commands without an outcome, by their paths."""

    def __init__(self) -> None:
        self._at: dict[int, dict[Turn, None]] = {}
        self._below: dict[int, dict[Turn, None]] = {}

    def __len__(self) -> int:
        """Return the number of paths that commands name, with those above them."""
        return len(self._at) + len(self._below)

    def add(self, turn: Turn) -> None:
        """Note a command that has arrived."""
        for turns, paths in (self._at, turn.paths), (self._below, turn.above):
            for path in paths:
                turns.setdefault(path, {})[turn] = None

    def remove(self, turn: Turn) -> None:
        """Forget a command that has its outcome."""
        for turns, paths in (self._at, turn.paths), (self._below, turn.above):
            for path in paths:
                del turns[path][turn]
                if not turns[path]:
                    del turns[path]

    def before(self, turn: Turn) -> Turn | None:
        """Return an earlier command whose outcome this one must wait for."""
        alike = turn.kind if turn.kind in _TOGETHER else None
        for turns, paths, passed in (
            (self._at, turn.paths, alike),
            (self._below, turn.paths, alike),
            (self._at, turn.above, None),
        ):
            for path in paths:
                if path in turns:
                    for other in reversed(turns[path]):
                        if other.seq < turn.seq and other.kind is not passed:
                            return other
        return None


def _addresses(op: object) -> Iterator[tuple[At, bytes]]:
    """Yield what an operation changes or copies: an address, and a name in it or b""."""
    if isinstance(op, Atomic):
        for inner in op.ops:
            yield from _addresses(inner)
    elif isinstance(op, Rename):
        yield op.source, op.source_name
        yield op.target, op.target_name
    elif not isinstance(op, SetLock | CacheLock | ReclaimLocks):
        for field in "source", "target", "at":
            if isinstance(at := getattr(op, field, None), At):
                yield at, b""
        if isinstance(at := getattr(op, "parent", None), At):
            yield at, getattr(op, "name", b"")
