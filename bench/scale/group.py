"""The group `scale`: each row at its size, and at a tenth of it."""

from __future__ import annotations

from typing import Final

from bench.harness import comparison
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench
from bench.scale import commands, dataset, operations, packs

TENTH: Final = "a tenth of the files"

SETS: Final = (
    (commands.on_empty_files, 10_000_000, ("fsck", "backup", "restore")),
    (commands.on_empty_files, 4_000_000, ("index",)),
    (commands.on_samples, 1_000_000, ("publish", "republish", "fsck-deep", "get", "warm", "cp")),
    (commands.on_samples, 200_000, ("export", "import")),
    (commands.on_samples, 14_500, ("put", "put-again")),
    (packs.run, 1_000_000, ("packs",)),
    (operations.run, 10_000_000, ("operate",)),
)
"""The rows that share a cluster, and its files for `--seconds 1`."""

ROWS: Final = (*(row for _, _, rows in SETS for row in rows), *dataset.LAYOUTS)


async def run(bench: Bench) -> list[Line]:
    """Measure the chosen rows."""
    chosen, lines = bench.works or ROWS, dict[str, Line]()
    for measure, size, known in SETS:
        rows = [one for one in known if one in chosen]
        counts = {TENTH: bench.scaled(size // 10), NOKV: bench.scaled(size)}
        for turn, column in in_turns(counts if rows else (), bench.repeats, warm_up=0):
            print(f"{counts[column]:,} files", flush=True)
            for (key, unit), value in (await measure(bench, rows, counts[column])).items():
                line = Line(key, f"{key}, {counts[NOKV]:,} files", unit)
                lines.setdefault(key, line).add(turn, column, value)
    for row in dataset.LAYOUTS:
        if row in chosen:
            lines |= {line.key: line for line in await dataset.run(bench, row)}
    comparison.show("scale", "Millions of files, on synced nodes", bench.facts, [*lines.values()])
    return [*lines.values()]
