"""Real programs on a plain mount, beside a local filesystem and JuiceFS."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

from bench.harness import comparison, file_loads
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench, can_mount
from bench.peers import juicefs
from bench.peers.etcd import Etcd

TITLE: Final = "Programs on a plain mount of three durable nodes"
FILES: Final = 1000
"""Sizes are for `--seconds 1`, and grow with it."""
EXPIRED_S: Final = 1.2
"""Both kinds of mount let the kernel keep names and attributes for a second."""


class Step(NamedTuple):
    """A line of the table."""

    name: str
    label: str
    kind: str
    """`write` ends with a sync, and `cold` begins without cached pages; each turn has its own
    files. `again` repeats on the same files, after the kernel's names and attributes expired."""
    size: int = FILES
    after: str = ""
    """The step whose files it uses."""
    load: str = ""
    """The load, if its name is not that of the step."""


STEPS: Final = (
    Step("create", "create {:,} empty files", "write"),
    Step("tar", "tar x, {:,} source files", "write"),
    Step("rm", "rm -r, {:,} source files", "write", after="tar"),
    Step("git-clone", "git clone, {:,} source files", "write"),
    Step("sqlite", "{:,} sqlite transactions", "write", 300),
    Step("git-status", "git status, again", "again", after="git-clone"),
    Step("grep", "grep -r, again", "again", after="git-clone"),
    Step("import", "import numpy, again", "again"),
    Step("write-100k", "write {:,} samples of 100 KiB", "write", 500),
    Step("epoch-1", "first epoch, 4 readers", "cold", 500, "write-100k", "epoch"),
    Step("epoch-2", "second epoch, 4 readers", "cold", 500, "epoch-1", "epoch"),
    Step("large-write", "write {:,} MiB, fsync", "write", 256),
    Step("large-read", "read {:,} MiB", "cold", 256, "large-write"),
    Step("large-reread", "read {:,} MiB, again", "cold", 256, "large-read", "large-read"),
)
BY_NAME: Final = {step.name: step for step in STEPS}
WITH_ETCD: Final = ("create", "tar", "git-clone")
"""These also run on JuiceFS over etcd, which survives the loss of a node as NoKV does."""


def _chain(step: Step) -> list[Step]:
    """Return the steps whose files a step needs, and then the step."""
    return [*_chain(BY_NAME[step.after]), step] if step.after else [step]


def chosen(works: Sequence[str]) -> list[Step]:
    """Return the named steps and those that they need; all if none is named."""
    needed = {one for name in works if name in BY_NAME for one in _chain(BY_NAME[name])}
    return [step for step in STEPS if step in needed or not works]


class Places(NamedTuple):
    """The filesystems that are compared."""

    tops: dict[str, Path]
    """A directory on each, by column."""
    stores: list[Path]
    """The local directories from which the mounts read: MinIO's data and JuiceFS's cache."""
    cluster: Path
    """The folder of this checkout's nodes."""


def places(bench: Bench, stack: ExitStack, *options: str, etcd: bool = False) -> Places | None:
    """Mount each build and JuiceFS over one MinIO; None if this machine cannot mount.

    The options are for the mount of this checkout. `etcd` adds a JuiceFS over three nodes of etcd.
    """
    if not can_mount():
        return None
    server, path, tops = bench.minio(stack), bench.scratch(stack), {}
    for number, build in enumerate(bench.builds):
        cluster = stack.enter_context(build.cluster(path / f"nokv-{number}", 3, server.endpoint))
        top = path / f"mount-{number}"
        own = () if number else options
        tops[build.name] = stack.enter_context(build.mounted(cluster.addresses, top, *own))
    if program := juicefs.find(bench.facts):
        if bench.wants("juicefs"):
            mount = juicefs.mounted(program, path / "juicefs", server)
            tops[juicefs.JUICEFS] = stack.enter_context(mount)
        if etcd and (missing := Etcd.missing()):
            print(f"etcd: NOT MEASURED: {missing}")
        elif etcd:
            bench.facts["etcd"], folder = Etcd.version(), bench.scratch(stack)
            url = f"etcd://{stack.enter_context(Etcd(folder)).addresses}/bench"
            mount = juicefs.Volume(program, url, server).mounted(folder)
            tops[juicefs.ON_ETCD] = stack.enter_context(mount)
    tops[bench.facts["filesystem"]] = bench.scratch(stack)
    caches = [path / "juicefs" / "cache", *path.glob("mount-*.cache")]
    return Places(tops, [server.directory, *caches], path / "nokv-0")


def drop_pages(directories: Sequence[Path]) -> None:
    """Drop all files below the directories from the page cache, as if they exceeded the memory."""
    os.sync()
    for directory in directories:
        for folder, _, names in os.walk(directory):
            for name in names:
                # The stores delete files meanwhile.
                with suppress(FileNotFoundError), open(f"{folder}/{name}", "rb", 0) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def run(bench: Bench) -> list[Line]:
    """Measure the chosen steps in all places."""
    steps = chosen(bench.works)
    etcd = bench.wants("juicefs-etcd") and any(step.name in WITH_ETCD for step in steps)
    with ExitStack() as stack:
        if not steps or not (found := places(bench, stack, etcd=etcd)):
            return []
        file_loads.prepare(bench.scratch(stack), bench.scaled(FILES))
        # A whole turn of each step would take minutes, so this warms up the writing ones.
        for top in found.tops.values():
            await file_loads.run("write-100k", top / "warm-up", "--count=50")
        lines = [await _measure(bench, step, found) for step in steps]
    comparison.show("programs", TITLE, bench.facts, lines)
    note = "Shorter is better. JuiceFS uses a synced Redis, or three nodes of etcd."
    bench.chart(
        "programs",
        TITLE,
        note,
        lines,
        [juicefs.JUICEFS, juicefs.ON_ETCD, bench.facts["filesystem"]],
    )
    return lines


async def _measure(bench: Bench, step: Step, found: Places) -> Line:
    size, load, again = bench.scaled(step.size), step.load or step.name, step.kind == "again"
    line = Line(step.name, step.label.format(size), "s")
    folders = {column: top / _chain(step)[0].name for column, top in found.tops.items()}
    if step.name not in WITH_ETCD:
        folders.pop(juicefs.ON_ETCD, None)
    options = [f"--count={size}", f"--processes={file_loads.READERS if load == 'epoch' else 1}"]
    options += ["--settle"] * (step.kind == "write")
    if load == "import":
        for folder in folders.values():
            await file_loads.run("install", folder / "0")
    if step.kind == "cold":
        drop_pages([*folders.values(), *found.stores])
    used_s = dict.fromkeys(folders, time.monotonic() if step.after else 0.0)
    # git reads all files again until its index is newer than they are, which takes two turns.
    for turn, column in in_turns(folders, bench.repeats, warm_up=2 * again):
        if step.kind == "write":
            os.sync()  # Otherwise its syncs would wait for the pages of earlier turns.
        await asyncio.sleep(used_s[column] + EXPIRED_S - time.monotonic())
        _, seconds = await file_loads.run(
            load, folders[column] / str(0 if again else turn), *options
        )
        line.add(turn, column, seconds)
        if again:
            used_s[column] = time.monotonic()
    print(line.label, *(f"| {one} {line.median(one):.3f} s" for one in folders), flush=True)
    return line
