"""Many small changes in a workspace with write-back, beside a plain mount and JuiceFS.

Each time includes the sync of a new file and of its directory. After it, NoKV has stored
everything. JuiceFS may still upload, and the local filesystem may still write other files.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.harness import comparison, file_loads
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench, can_mount
from bench.mounts import programs
from bench.mounts.programs import Step
from bench.peers import juicefs
from bench.peers.juicefs import JUICEFS

TITLE: Final = "Write-back (NoKV), a plain mount and JuiceFS --writeback, with a final sync"
PLAIN: Final = "plain mount"
UPLOADED: Final = "JuiceFS, uploaded"
"""The time until the staging folder of JuiceFS is empty."""
PLACES: Final = ("plain", "juicefs", "local", "write-back")
STEPS: Final = (
    *(programs.BY_NAME[name] for name in ("create", "tar", "git-clone", "rm")),
    Step("write-100k", "write {:,} files of 100 KiB", "write", 1500),
    Step("pip", "pip install numpy", "write"),
    Step("sqlite", "{:,} sqlite transactions", "write"),
)
IDLE_S: Final = 1.5
"""Before each turn, so that the mount has returned its delegation and the kernel's names expire."""


async def run(bench: Bench) -> list[Line]:
    """Measure the chosen steps in the chosen places."""
    if not can_mount():
        return []
    steps = [step for step in STEPS if step.name in bench.works or not bench.works]
    if not steps:
        return []
    with ExitStack() as stack:
        path, sources = bench.scratch(stack), bench.scratch(stack)
        file_loads.prepare(sources, bench.scaled(programs.FILES))
        if any(step.name == "pip" for step in steps):
            file_loads.fetch_wheel(sources)
        tops = _places(bench, stack, path)
        for top in tops.values():
            await file_loads.run("write-100k", top / "warm-up", "--count=50", "--settle")
        lines = [await _measure(bench, step, tops, path / "juicefs") for step in steps]
    comparison.show("write-back", TITLE, bench.facts, lines)
    note = "Shorter is better. JuiceFS uses a Redis that syncs every write."
    if not bench.places:
        bench.chart("write-back", TITLE, note, lines, [PLAIN, JUICEFS, bench.facts["filesystem"]])
    return lines


def _places(bench: Bench, stack: ExitStack, path: Path) -> dict[str, Path]:
    """Return a directory for each column. Both mounts of NoKV show a workspace of one cluster."""
    chosen, server, build, tops = (
        bench.places or PLACES,
        bench.minio(stack),
        bench.builds[0],
        {},
    )
    addresses = stack.enter_context(build.cluster(path / "nokv", 3, server.endpoint)).addresses
    for place, column, options in (("write-back", NOKV, ["--write-back"]), ("plain", PLAIN, [])):
        if place in chosen:
            build.nokv("workspace", "create", f"/{place}", "--cluster", addresses)
            mount = build.mounted(addresses, path / place, f"--subdir=/{place}", *options)
            tops[column] = stack.enter_context(mount)
    if "juicefs" in chosen and (program := juicefs.find(bench.facts)):
        mount = juicefs.mounted(program, path / "juicefs", server, "--writeback")
        tops[JUICEFS] = stack.enter_context(mount)
    if "local" in chosen:
        tops[bench.facts["filesystem"]] = bench.scratch(stack)
    return tops


async def _measure(bench: Bench, step: Step, tops: dict[str, Path], of_juicefs: Path) -> Line:
    size = bench.scaled(step.size)
    line = Line(step.name, step.label.format(size), "s")
    for turn, column in in_turns(tops, bench.repeats, warm_up=0):
        folder = tops[column] / step.name / str(turn)
        (folder / "0").mkdir(parents=True)
        if step.after:
            await file_loads.run(step.after, folder, "--settle")
        if column == JUICEFS:
            juicefs.wait_for_uploads(of_juicefs)
        os.sync()  # Otherwise its syncs would wait for the pages of earlier turns.
        await asyncio.sleep(IDLE_S)
        _, seconds = await file_loads.run(step.name, folder, f"--count={size}", "--settle")
        line.add(turn, column, seconds)
        if column == JUICEFS:
            ended_s = time.monotonic()
            juicefs.wait_for_uploads(of_juicefs)
            line.add(turn, UPLOADED, seconds + time.monotonic() - ended_s)
    print(line.label, *(f"| {one} {line.median(one):.3f} s" for one in line.values), flush=True)
    return line
