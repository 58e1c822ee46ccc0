"""Judges which changes of the workload `write-back` may be missing at the end.

A change creates a file. Its value begins with its writer: `SDK`, or one life of a mount, from the
start of its process to the end. Nothing is deleted, so a change is lost if the file lacks its value
at the end. Of two winners of an exclusive create, at least one is lost in this sense.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from nokv_campaign.workloads.workload import Finding, Unknown
from nokv_model.linearizability.history import Operation

SDK: Final = "sdk"
DAMAGED: Final = "damaged"
"""The value of a file that no writer has written as a whole."""

# The keys of the history that are not files.
SYNC: Final = "sync"
MARK: Final = "incomplete"
REFUSED: Final = "refused"
END: Final = "end"


def check(parts: Mapping[str, Sequence[Operation]]) -> list[Finding]:
    """Return the violations in a history, given by key.

    Raises:
        Unknown: the run ended before everything was read.
    """
    if END not in parts:
        raise Unknown
    found = [
        Finding("A change by the client without a mount failed.", (one,))
        for one in parts.get(REFUSED, ())[:1]
    ]
    kept, lost = defaultdict[str, list[Operation]](list), defaultdict[str, list[Operation]](list)
    for path, part in parts.items():
        if "/" not in path:
            continue
        reads = [one for one in part if one.argument == ("read",) and one.known]
        writes = [one for one in part if one.argument[0] == "write" and one.result is not False]
        value = reads[-1].result if reads else None
        for one in writes:
            if one.argument[1] == value:
                kept[_writer(one)].append(one)
            elif one.known:
                lost[_writer(one)].append(one)
        # Only a claim is written under its final name, so only a claim may be cut.
        is_cut = value == DAMAGED and path.startswith("claims/") and writes
        if reads and not is_cut and all(one.argument[1] != value for one in writes):
            found.append(Finding(f"Nobody wrote the contents of {path}.", (reads[-1], *writes)))
    marks = [one for one in parts.get(MARK, ()) if one.known]
    for writer, missing in lost.items():
        syncs = [one for one in parts.get(SYNC, ()) if one.known and _writer(one) == writer]
        found += _judge_loss(writer, missing, kept[writer], syncs, marks)
    return found


def _writer(change: Operation) -> str:
    return str(change.argument[1]).partition(" ")[0]


def _judge_loss(
    writer: str,
    lost: list[Operation],
    kept: list[Operation],
    syncs: list[Operation],
    marks: list[Operation],
) -> Iterator[Finding]:
    first = min(lost, key=lambda one: one.return_ns)
    if writer == SDK:
        yield Finding("An acknowledged change of the client without a mount is lost.", (first,))
        return
    for text, others in (("although it was synced", syncs), ("but kept a later one", kept)):
        if later := [one for one in others if one.call_ns > first.return_ns]:
            yield Finding(f"{writer} lost a change, {text}.", (first, later[0]))
    # Each mount clears the mark. The first reading after the loss must show it at the latest.
    last_ns, readings = max(one.return_ns for one in lost), []
    for one in sorted(marks, key=lambda one: one.call_ns):
        if one.return_ns > first.call_ns:
            readings.append(one)
        if one.call_ns > last_ns:
            break
    if not any(one.result for one in readings):
        text = f"{writer} lost a change, and the workspace was not marked incomplete."
        yield Finding(text, (first, *readings))
