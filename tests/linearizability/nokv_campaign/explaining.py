"""Decides which errors of the clients a fault explains. Each other one is a violation."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from nokv_campaign.record import BROKEN, MOUNT, SDK, Error
from nokv_campaign.runs import Fault, Run
from nokv_campaign.workloads import WORKLOADS
from nokv_campaign.workloads.workload import Finding, Outage, Workload

AFTER_S: Final = 20.0
"""How long a fault has effects after its end: an election, and then a client's session."""
AFTER_ON_MOUNTS_S: Final = 45.0
"""The same in a run with mounts, whose sessions last for 30 seconds."""

TIMEOUTS: Final = {"DeadlineExceeded", "NotLeader", "NotReady", "OutcomeUnknown", "Unavailable"}
WAITED_S: Final = 0.25
"""No deadline is shorter, so a call that fails earlier has not run out of time."""
IMPATIENT_S: Final = 5.0
"""A healthy cluster may miss a shorter deadline, for example while it recalls a cache."""

WRONG: Final = {
    *(kind.__name__ for kind in BROKEN),
    "AlreadyExists",
    "InvalidArgument",
    "IsADirectory",
    "NotADirectory",
    "NotEmpty",
    "NotFound",
    "NotPermitted",
    "PermissionDenied",
}
"""No fault lets the SDK raise these."""


def unexplained(run: Run) -> list[Finding]:
    """Return a violation for each door and kind of error that nothing explains."""
    if run.options.cluster:  # The faults of a user's cluster are unknown.
        return []
    workload, faults = WORKLOADS[run.options.workload], run.faults
    outages = workload.outages(run.history)
    found = defaultdict(list)
    for error in run.errors:
        if not is_explained(error, workload, faults, outages):
            found[error.door, error.kind].append(error)
    return [_finding(errors) for errors in found.values()]


def is_explained(
    error: Error, workload: type[Workload], faults: Sequence[Fault], outages: Sequence[Outage] = ()
) -> bool:
    """Return whether a fault, another client or a short deadline may have caused an error."""
    if error.kind in workload.expected:
        return True
    if error.door == SDK and error.kind in WRONG:
        return False
    if _is_timeout(error) and min(error.ended_s - error.begun_s, error.deadline_s) < IMPATIENT_S:
        return True
    if any(one.door == error.door and _overlaps(error, one, 0.0) for one in outages):
        return True
    after_s = AFTER_ON_MOUNTS_S if workload.mounts else AFTER_S
    if workload.loses_batches and error.door.startswith(MOUNT):
        after_s = math.inf
    return any(_reaches(one, error) and _overlaps(error, one, after_s) for one in faults)


def _is_timeout(error: Error) -> bool:
    return error.kind in TIMEOUTS and error.ended_s - error.begun_s >= WAITED_S


def _reaches(fault: Fault, error: Error) -> bool:
    if fault.name.startswith("client-"):
        return fault.harmed == f"client {error.client}"
    return not fault.name.startswith("worker-")  # No call waits for the collector.


def _overlaps(error: Error, fault: Fault | Outage, after_s: float) -> bool:
    return fault.begun_s <= error.ended_s and error.begun_s <= fault.ended_s + after_s


def _finding(errors: Sequence[Error]) -> Finding:
    first = errors[0]
    text = f"No fault explains this error of client {first.client} at {first.ended_s:.1f} s."
    text += f" {describe(first)}"
    if len(errors) > 1:
        text += f"\nThere are {len(errors):,} such errors."
    return Finding(text, is_deadline=all(map(_is_timeout, errors)))


def describe(error: Error) -> str:
    """Return a sentence with the call, its door and its error."""
    return f"`{error.call}` through {error.door} failed with {error.kind}: {error.text}"
