"""Keeps a copy of each log entry that a node applies, because the nodes compact their own logs."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

FOLDER = "applied"
"""Lies beside the history. It has a file for each shard, to which all nodes append."""
VARIABLE = "CAMPAIGN_APPLIED"
"""Names that folder."""


class Entry(NamedTuple):
    """A committed log entry."""

    number: int
    wall_ns: int
    cluster_ns: int
    payloads: list[bytes]


class Disagreement(Exception):
    """The nodes have not applied one sequence of entries."""


def install() -> None:
    """Let a shard's process copy each entry before it applies it."""
    if sys.orig_argv[-1] != "nokv.server.shard":
        return
    from nokv.state.machine import StateMachine

    apply = StateMachine.apply

    def copy_and_apply(
        self: Any, position: Any, wall_ns: int, cluster_ns: int, payloads: Sequence[bytes]
    ) -> Iterator[bytes]:
        line = msgspec.json.encode(Entry(position.index, wall_ns, cluster_ns, list(payloads)))
        shard = self._kv.incoming.parent.name
        with open(f"{os.environ[VARIABLE]}/{shard}.jsonl", "ab", buffering=0) as file:
            file.write(b"\n" + line)  # A killed node may have left half a line.
        return apply(self, position, wall_ns, cluster_ns, payloads)

    StateMachine.apply = copy_and_apply  # type: ignore[method-assign]


def read(folder: Path, shard: int) -> list[Entry]:
    """Return the committed log of a shard.

    Raises:
        Disagreement: two nodes have applied different entries, or all have skipped one.
    """
    log: dict[int, Entry] = {}
    decode = msgspec.json.Decoder(Entry).decode
    with suppress(FileNotFoundError), (folder / f"shard-{shard}.jsonl").open("rb") as lines:
        for line in lines:
            with suppress(msgspec.DecodeError):
                entry = decode(line)
                if log and entry.number not in log and entry.number - 1 not in log:
                    raise Disagreement(f"No node has applied log entry {entry.number - 1}.")
                if log.setdefault(entry.number, entry) != entry:
                    raise Disagreement(f"The nodes disagree on log entry {entry.number}.")
    return list(log.values())
