"""The goals beside the peers, as one table at the end of a run."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

from bench.cluster.commands import ETCD
from bench.cluster.continuous import NAMED, OFF
from bench.data.exports import RCLONE
from bench.data.gateway import LIMIT
from bench.data.imports import RAW
from bench.data.tokens import KEYS
from bench.harness.builds import NOKV, Build
from bench.harness.comparison import Line
from bench.harness.report import number, print_table
from bench.mounts.cached_reads import LOCAL
from bench.mounts.distance import NEEDED, NO_TAIL
from bench.peers.juicefs import JUICEFS, ON_ETCD, VERSITYGW
from bench.scale.dataset import LAYOUTS, SMALL
from bench.scale.group import SETS, TENTH
from bench.training.checkpoints import CONNECTOR

AGAINST: Final = "--against"


class Goal(NamedTuple):
    """A limit for the ratios of lines to a peer: the least for a rate, the most for a time."""

    label: str
    peer: str
    group: str
    limits: dict[str, float]
    round_trip_ms: float = 0
    """The `--round-trip-ms` of the runs that it judges."""


GOALS: Final = (
    Goal(
        "distant, samples in order / shuffled / import numpy, time",
        *(JUICEFS, "distance", {"in-order": 0.25, "shuffled": 0.5, "import": 0.4}),
    ),
    Goal(
        "distant, mapped windows, time / bytes",
        *(JUICEFS, "distance", {"windows": 1, "windows-bytes": 1.25}),
    ),
    Goal(
        "distant, stream / safetensors / shards, time",
        *(JUICEFS, "distance", {"stream": 0.76, "safetensors": 0.74, "shards": 0.99}),
    ),
    Goal("distant, shuffled from warm shared caches, time", JUICEFS, "distance", {"shared": 0.35}),
    Goal("distant, checkpoint / cp -r, time", JUICEFS, "distance", {"checkpoint": 0.9, "cp": 1}),
    Goal(
        "distant, parquet / log lines / sqlite, time",
        *(JUICEFS, "distance", {"parquet": 0.34, "log": 0.28, "sqlite": 0.68}),
    ),
    Goal(
        "distant, stream with a slow tail, time / requests",
        *(NO_TAIL, "distance", {"slow-tail": 1 / 0.8, "slow-tail-requests": 1.05}),
    ),
    Goal(
        "distant, random files / epoch of ten times the memory, bytes",
        *(NEEDED, "distance", {"random-bytes": 1.5, "large-epoch-bytes": 1.5}),
    ),
    Goal("serial stat, p50", ETCD, "commands", {"serial-stat": 0.55}),
    Goal("serial create, p50", ETCD, "commands", {"serial-create": 1.0}),
    Goal("64 outstanding write_bytes of an empty new file, rate", ETCD, "commands", {"write": 2}),
    Goal("processor time of nokv ls", AGAINST, "commands", {"ls": 0.75}),
    Goal(
        "plain mount, empty files / tar x / git clone / sqlite, time",
        *(JUICEFS, "programs", {"create": 3.4, "tar": 1.4, "git-clone": 1.6, "sqlite": 1.2}),
    ),
    Goal(
        "plain mount, empty files / tar x / git clone, time",
        *(ON_ETCD, "programs", dict.fromkeys(("create", "tar", "git-clone"), 0.7)),
    ),
    Goal(
        "plain mount, round trip of 1 ms, empty files / tar x / git clone, time",
        *(ON_ETCD, "programs", {"create": 0.4, "tar": 0.25, "git-clone": 0.3}),
        round_trip_ms=1,
    ),
    *(
        Goal(f"caches {state}, {label}", AGAINST, group, {prefix + key: limit for key in keys})
        for state, prefix in (("on", ""), ("off", "off-"))
        for label, group, keys, limit in (
            ("ls -lR / again", "defaults", ("ls", "ls-again"), 2.5),
            ("grep -r / large file / rm -r", "defaults", ("grep", "large-read", "rm"), 1.5),
            ("many mounts in one directory", "crowd", ("crowd",), 1.5),
        )
    ),
    Goal(
        "one writer of a mapping, LMDB / SQLite / fill, rate",
        *(AGAINST, "mappings", dict.fromkeys(("lmdb", "sqlite", "fill"), 0.9)),
    ),
    Goal(
        "live mount, epoch / 256 MiB again, time",
        JUICEFS,
        "warm",
        {"epoch": 1.2, "large-read": 0.8},
    ),
    Goal(
        "live mount, grep -r / git status / import numpy again, time",
        *(JUICEFS, "warm", {"grep": 1.2, "git-status": 1.2, "import": 1.2}),
    ),
    Goal(
        "snapshot mount, epoch / 256 MiB again, time",
        *(JUICEFS, "warm", {"snapshot-epoch": 0.6, "snapshot-large-read": 0.8}),
    ),
    Goal(
        "snapshot mount, grep -r / git status / import numpy again, time",
        *(LOCAL, "warm", {"snapshot-grep": 2, "snapshot-git-status": 2, "snapshot-import": 1.2}),
    ),
    Goal(
        "write-back, empty files / tar x / git clone, time",
        *(JUICEFS, "write-back", {"create": 0.4, "tar": 0.25, "git-clone": 0.4}),
    ),
    Goal(
        "write-back, rm -r / files of 100 KiB, time",
        *(JUICEFS, "write-back", {"rm": 0.25, "write-100k": 0.5}),
    ),
    Goal(
        "token, write / read of a large file, rate",
        *(KEYS, "tokens", dict.fromkeys(("write-large", "read-large"), 0.9)),
    ),
    Goal(
        "token, write / read of small files, one at a time, rate",
        *(KEYS, "tokens", dict.fromkeys(("write-serial", "read-serial"), 0.7)),
    ),
    Goal(
        "token, write / read of small files, 16 at a time, rate",
        *(KEYS, "tokens", dict.fromkeys(("write-small", "read-small"), 0.7)),
    ),
    Goal(
        "token, publish_tree / read_many, rate",
        *(KEYS, "tokens", dict.fromkeys(("publish-tree", "read-many"), 0.7)),
    ),
    Goal(
        "continuous backup, serial / 64 outstanding creates, rate",
        *(OFF, "backup-creates", {"serial": 0.9, "create": 0.9}),
    ),
    Goal("continuous backup, restore, time", NAMED, "backup-restore", {"restore": 2}),
    *(
        Goal(f"{' / '.join(rows)}, time", TENTH, "scale", dict.fromkeys(rows, 13))
        for _, _, rows in SETS[:-1]
    ),
    Goal("a sample, many directories / one, time", SMALL, "scale", dict.fromkeys(LAYOUTS, 1.5)),
    *(
        Goal(f"{place}, {label}", JUICEFS, "ceiling", {f"samples-{place}-{key}": limit})
        for place in ("snapshot", "readers")
        for label, key, limit in (
            ("first epoch, serving thread", "first-thread", 0.2),
            ("second epoch, serving process", "second-process", 0.2),
            ("names forgotten, serving process", "forgotten-process", 0.4),
            ("second epoch, all processes", "second-all", 0.7),
            ("second epoch, clock", "second-clock", 0.8),
        )
    ),
    Goal(
        "live, first / second epoch, serving thread",
        *(JUICEFS, "ceiling"),
        {"samples-live-first-thread": 0.65, "samples-live-second-thread": 1.5},
    ),
    Goal("import, time / imported file, rate", RAW, "imports", {"import": 2, "read": 0.9}),
    Goal("export of large / small files, rate", RCLONE, "exports", {"large": 0.9, "small": 0.9}),
    Goal(
        "gateway, large PUT / GET, rate", VERSITYGW, "gateway", {"put-large": 0.9, "get-large": 0.9}
    ),
    Goal(
        "gateway, small PUT / GET / listing, rate",
        *(VERSITYGW, "gateway", {"put-small": 0.7, "get-small": 0.7, "list": 1}),
    ),
    Goal("gateway, huge object / 64 clients, memory", LIMIT, "gateway", {"huge": 1, "many": 1}),
    Goal("checkpoint, save / load, time", CONNECTOR, "checkpoints", {"save": 1, "load": 1}),
    Goal("the same at a distance", CONNECTOR, "checkpoints", {"far-save": 1, "far-load": 1}),
    Goal(
        "second save at a distance, 95 % frozen, time / bytes",
        *(CONNECTOR, "checkpoints", {"far-frozen": 0.4, "frozen-bytes": 0.07}),
    ),
)


def cells(goal: Goal, lines: Sequence[Line], peer: str) -> list[str]:
    """Return NoKV's figures, their ratios to the peer, the limits, and whether they are met."""
    by_key = {line.key: line for line in lines if NOKV in line.values}
    found = []
    for key, limit in goal.limits.items():
        line = by_key.get(key)
        figure = f"{number(line.median(NOKV))} {line.unit}" if line else "-"
        if line is None or peer not in line.values:
            found.append((figure, "-", f"{limit:g}", "not measured"))
            continue
        ratio = statistics.median(line.ratios(peer))
        met = ratio >= limit if line.unit.endswith("/s") else ratio <= limit
        found.append((figure, f"{ratio:.2f}", f"{limit:g}", "yes" if met else "no"))
    return [" / ".join(column) for column in zip(*found, strict=True)]


def show(measured: dict[str, list[Line]], builds: Sequence[Build], round_trip_ms: float) -> None:
    """Print the goals of the groups that ran."""
    rows = []
    for goal in GOALS:
        if goal.group in measured and goal.round_trip_ms == round_trip_ms:
            peer = builds[1].name if goal.peer == AGAINST and builds[1:] else goal.peer
            rows.append([goal.label, peer, *cells(goal, measured[goal.group], peer)])
    if rows:
        print_table("Goals", {}, ["what", "peer", NOKV, f"{NOKV} / peer", "goal", "met"], rows)
