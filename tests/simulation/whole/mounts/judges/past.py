"""A snapshot and a time of the history show, on a mount, what the model had at their version."""

from __future__ import annotations

import errno
from collections.abc import Iterator

from tests.simulation.whole.mounts.judges.facts import Facts
from tests.simulation.whole.mounts.judges.sdk_calls import ends_s, find, tree_of
from tests.simulation.whole.mounts.record import PastLook

from nokv.errors import NotFound


def check(facts: Facts) -> Iterator[str]:
    for call, seconds in facts.record.listed_times:
        moments = facts.reference.moments
        kept = {
            one.second
            for one in moments
            if one.recorded_s < call.begun_s < call.done_s < one.ended_s
        }
        ever = {
            one.second
            for one in moments
            if one.recorded_s < call.done_s and call.begun_s < one.ended_s
        }
        if not kept <= seconds <= ever:
            yield f"The history had the times {sorted(kept)}, not {sorted(seconds)}:\n  {call}"
    for look in facts.record.past_looks:
        call = look.call
        code = call.error.errno if call.error is not None else 0
        if call.done_s > facts.record.end_s or code not in {0, errno.ENOENT, errno.ESTALE}:
            continue
        versions, ended_s = _versions(facts, look)
        shown = [_cells(facts, one, look.path) for one in versions]
        if look.cells is not None:
            is_right = look.cells in shown
        elif look.opened_s < ended_s and isinstance(look.when, int):  # The mount holds that time.
            is_right = bool(facts.lost_sessions(call.client, 0.0, call.done_s))
        else:
            is_right = ended_s <= call.done_s or (code == errno.ENOENT and None in shown)
        if not is_right:
            yield f"The model had something else at that time:\n  {call}"


def _versions(facts: Facts, look: PastLook) -> tuple[list[int], float]:
    """Return the versions that a name may stand for, and from when it may have ended."""
    reference = facts.reference
    if isinstance(look.when, int):
        found = [one for one in reference.moments if one.second == look.when]
        ended_s = min((one.ended_s for one in found), default=0.0)
        call, same = look.call, (one for one in facts.record.past_looks if one.when == look.when)
        # A mount keeps the state that it has first found under that name.
        first_s = min(one.call.begun_s for one in same if one.call.client is call.client)
        if not any(one.recorded_s <= first_s and call.done_s < one.ended_s for one in found):
            # Only a directory above may have that second. Then the last earlier state is shown.
            found = [one for one in reference.moments if one.second <= look.when]
        return [one.version for one in found], ended_s
    return [reference.snapshots[look.when]], ends_s(facts, look.when)


def _cells(facts: Facts, version: int, path: str) -> tuple[bytes, ...] | None:
    try:
        return tuple(find(tree_of(facts.reference.state_at(version), facts.reference.top), path))
    except NotFound:
        return None
