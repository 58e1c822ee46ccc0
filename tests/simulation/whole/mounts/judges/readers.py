"""A file that is replaced as a whole never changes under its reader."""

from __future__ import annotations

from collections.abc import Iterator

from tests.simulation.whole.mounts.judges.facts import ANSWER_S, Facts
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import Look


def check(facts: Facts) -> Iterator[str]:
    for look in facts.record.looks:
        if look.is_read and _is_only_replaced(facts, look) and not _has_writer(facts, look):
            reach(Event.REPLACED_UNDER_READER)
            seen = look.cells[: None if look.cells[-1] else -1]
            end = look.start + len(look.cells)
            opened = facts.tracks[look.place].during(look.since_s, look.opened_s)
            if all(opened) and seen not in [one[look.start : end] for one in opened]:
                yield f"A file that was replaced as a whole has changed under this:\n  {look.call}"


def _is_only_replaced(facts: Facts, look: Look) -> bool:
    """Return whether the file has changed since the open, and never in place."""
    track = facts.tracks[look.place]
    changed_s = [one for one in track.times_s if look.since_s < one <= look.call.done_s]
    return bool(changed_s) and set(changed_s) <= set(track.wholes_s)


def _has_writer(facts: Facts, look: Look) -> bool:
    """Return whether the mount had the file open for writing. Its programs then see all changes."""
    return any(
        opening.begun_s <= look.call.done_s
        and (not closing or facts.unharmed_s(closing[0].done_s, look.since_s) < ANSWER_S)
        for client, place, (opening, *closing) in facts.record.writers
        if (client, place) == (look.call.client, look.place)
    )
