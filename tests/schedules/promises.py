"""What holds (`docs/guides/mount.md`), as conditions on a history."""

from __future__ import annotations

from tests.schedules.cluster import Moment
from tests.schedules.programs import Change, History, Look


def _before(one: Moment, at: int, other: Moment, there: int) -> bool:
    return one.event < other.event if at == there else one.commands <= other.commands


def _must_show(change: Change, since: Moment, mount: int) -> bool:
    end = change.done if change.mount == mount else change.stored
    return _before(end, change.mount, since, mount)


def _began(change: Change, look: Look) -> bool:
    return _before(change.begun, change.mount, look.done, look.mount)


def _replaced(one: Change, by: Change, look: Look) -> bool:
    """Return whether the look must not show `one` any more."""
    if by is one or by.is_append or (by.put and one.is_append):
        return False
    return _must_show(one, by.begun, by.mount) and _must_show(by, look.since, look.mount)


def _may_be_first(append: Change, changes: list[Change]) -> bool:
    """Return whether the file may have been empty, so that a write can replace this word."""
    if any(not one.put for one in changes):
        return True
    writes = (one for one in changes if not one.is_append)
    return not any(_must_show(one, append.begun, append.mount) for one in writes)


def _may_hide(one: Change, by: Change, look: Look, changes: list[Change]) -> bool:
    """Return whether the look may miss `one` because of another change."""
    if by is one or by.is_append:
        return False
    if by.put and one.is_append and not _may_be_first(one, changes):
        return False
    if by.put:
        is_earlier = _must_show(by, one.begun, one.mount)
    else:  # a removal that has returned removes nothing more
        is_earlier = _before(by.done, by.mount, one.begun, one.mount)
    return not is_earlier and _began(by, look)


def _words(saw: str | int) -> list[str | int]:
    if isinstance(saw, int):
        return [saw] if saw else []
    return [saw[start : start + 2] for start in range(0, len(saw), 2)]


def check(history: History) -> None:
    """Close, then open: nobody sees what was replaced before, or misses what was stored before.

    Nothing appears twice or torn, and nothing is there that nobody wrote.
    """
    for look in history.looks:
        changes = [one for one in history.changes if one.of == look.of]
        saw = _words(look.saw)
        what = f"mount {'ABC'[look.mount]} saw {look.saw!r} in {look.of!r}"
        for part in saw:
            writers = [one for one in changes if one.put == part and _began(one, look)]
            assert writers, f"{what}: nobody had written {part!r}"
            assert saw.count(part) == 1, f"{what}: {part!r} is there twice"
            assert not all(any(_replaced(one, by, look) for by in changes) for one in writers), (
                f"{what}: {part!r} was replaced before"
            )
        for one in changes:
            if one.put and one.put not in saw and _must_show(one, look.since, look.mount):
                hidden = any(_may_hide(one, by, look, changes) for by in changes)
                assert hidden, f"{what}: {one.put!r} is missing"
    if history.counted:
        number = int(str(history.looks[-1].saw))
        assert number >= history.counted, f"{history.counted} programs counted to {number}"
