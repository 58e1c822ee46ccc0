"""Each error on a mount needs a state of the model, or a fault, that explains it."""

from __future__ import annotations

import errno
from collections.abc import Iterator

from tests.simulation.whole.mounts.judges.facts import Facts, is_name
from tests.simulation.whole.mounts.judges.sdk_calls import check_failure
from tests.simulation.whole.mounts.record import Call

MOVED_S = 2.5
"""For so long after a move, a mount may doubt the paths through it."""


def check(facts: Facts) -> Iterator[str]:
    record = facts.record
    elsewhere = {one.call for one in record.sdk_calls}
    past = {one.call for one in record.past_looks}
    locks = {one.call for one in record.holds}
    for client, lost_s in record.lost_batches:
        if not facts.may_lose(client, None, 0.0, lost_s):
            yield f"Nothing explains why the write-back of {client} has failed at {lost_s:.1f} s."
    for call in record.calls:
        if call.error is None or call in elsewhere:
            continue
        code = call.error.errno
        if call in locks and code in {errno.EAGAIN, errno.EDEADLK, errno.EINTR}:
            continue
        if call in past and code in {errno.ENOENT, errno.ESTALE}:
            continue
        if not (
            _is_explained(facts, call) if call.client.is_mount else not check_failure(facts, call)
        ):
            yield f"Nothing explains this error:\n  {call}"


def _is_explained(facts: Facts, call: Call) -> bool:
    names = [one for one in call.places if is_name(one)]
    file = next((one for one in call.places if not is_name(one)), None)
    match call.error.errno:
        case errno.ENOTCONN:
            return call.client.killed_s <= call.done_s
        case errno.EIO:
            # A rename reports what an earlier program has lost.
            since_s = 0.0 if call.changes_names else _shares_since_s(facts, call, file)
            return facts.may_lose(call.client, file, since_s, call.done_s)
        case errno.ENOENT:
            return facts.has_left(call) or any(_may_be_absent(facts, call, one) for one in names)
        case errno.EEXIST:
            return True  # The program has recorded a look.
        case errno.ENOTEMPTY:
            return call.client.writes_back or _had_names(facts, call)
        case errno.ESTALE if file is not None and not names:
            return _may_be_stale(facts, call, file)
        case errno.ESTALE:
            return facts.has_left(call) or _was_disturbed(facts, call, names)
    return False


def _shares_since_s(facts: Facts, call: Call, file: tuple | None) -> float:
    """A publish that began before an open and fails after it is reported to that handle too."""
    failed = (
        one.since_s
        for one in facts.record.calls
        if one.client is call.client and one.error is not None and file in one.places
        if one.begun_s <= call.since_s <= one.done_s <= call.done_s
    )
    return min([call.since_s, *failed])


def _may_be_absent(facts: Facts, call: Call, name: tuple) -> bool:
    if call.client.writes_back:
        return True
    own = [one for one in facts.record.changes if one.call.client is call.client]
    running_s = (one.begun_s for one in own if one.place == name and one.call.done_s > call.begun_s)
    since_s = min([call.begun_s, *running_s])
    return () in facts.tracks[name].during(since_s, call.done_s, on_mount=True)


def _had_names(facts: Facts, call: Call) -> bool:
    for state in facts.reference.states_during(call.begun_s, call.done_s):
        directory = state.places.get(call.places[-1], (None,))[0]
        if any(is_name(one) and one[0] == directory for one in state.places):
            return True
    return False


def _may_be_stale(facts: Facts, call: Call, file: tuple) -> bool:
    """A removed file remains readable, unless it was changed in place just before.

    After a lost session, it remains so only for the collector's grace, which is short here.
    """
    if facts.gone_s[file] > call.done_s:
        return False
    if facts.lost_sessions(call.client, call.since_s, call.done_s):
        return True
    return " read " not in call.text or facts.tracks[file].changes(call.since_s, call.done_s) > 0


def _was_disturbed(facts: Facts, call: Call, names: list[tuple]) -> bool:
    """The kernel repeats a call once. So a file must be replaced twice, or a directory once."""
    changes = 0
    for name in set(names):
        values = facts.tracks[name].during(call.begun_s - MOVED_S, call.done_s)
        has_directory = any(one and one[0] in facts.directories for one in values)
        changes += (len(values) - 1) * (1 + has_directory)
    return changes >= 2
