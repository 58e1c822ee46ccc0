"""Environments that give a process a faked clock, a copy of its log, or a released build."""

from __future__ import annotations

import mmap
import os
import random
import shutil
import struct
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from nokv.errors import ConfigError
from nokv.types.formats import RELEASED_FORMATS, STATE_FORMAT
from nokv_campaign import applied_log, faked_time, startup
from nokv_campaign.runs import Run
from nokv_campaign.workloads import WORKLOADS

CLOCKS: Final = "clocks"
HOOKS: Final = "hooks"
RELEASED: Final = "released"
_PREVIOUS: Final = max(number for number in RELEASED_FORMATS if number < STATE_FORMAT)
ARCHIVE: Final = f"fixtures/packages-format-{_PREVIOUS}.tar.xz"


def prepare(run: Run) -> None:
    """Write the files that the environments of a run refer to.

    Raises:
        ConfigError: the run needs the released build, which is not here.
    """
    hooks = run.cluster / HOOKS
    hooks.mkdir(parents=True)
    shutil.copy(startup.__file__, hooks / "sitecustomize.py")
    if "clock" in run.options.nemesis:
        (run.cluster / CLOCKS).mkdir()
        shutil.copy(faked_time.__file__, hooks)
    if WORKLOADS[run.options.workload].needs_log:
        (run.path / applied_log.FOLDER).mkdir()
        shutil.copy(applied_log.__file__, hooks)
    if "upgrade" in run.options.nemesis:
        places = (Path(__file__).parents[2] / ARCHIVE, Path("tests", ARCHIVE))
        found = next(filter(Path.exists, places), None)
        if found is None:
            message = f"upgrade starts the released build in tests/{ARCHIVE}, which is not here"
            raise ConfigError(message, hint="run nokv-campaign at the top of a clone of NoKV")
        with tarfile.open(found) as archive:
            archive.extractall(run.cluster / RELEASED, filter="data")


def of_machine(run: Run, name: str) -> dict[str, str]:
    """Return the additional variables of a node, client or mount."""
    environ = {}
    if "clock" in run.options.nemesis:
        environ[faked_time.VARIABLE] = str(_clock(run, name))
    if WORKLOADS[run.options.workload].needs_log:
        environ[applied_log.VARIABLE] = str(run.path / applied_log.FOLDER)
    return environ and _importing(environ, run.cluster / HOOKS)


def _clock(run: Run, name: str) -> Path:
    clock = run.cluster / CLOCKS / f"{name}.clock"
    if not clock.exists():
        phase_ns = random.Random(f"{run.options.seed} {name}").randrange(2 * faked_time.TURN_NS)
        new = clock.with_suffix(".new")
        new.write_bytes(struct.pack("qq", 0, phase_ns))
        new.rename(clock)
    return clock


def released(run: Run, environ: Mapping[str, str]) -> dict[str, str]:
    """Return these variables, changed so that a process runs the released build."""
    return _importing(environ, *(run.cluster / RELEASED).iterdir())


def _importing(environ: Mapping[str, str], *first: Path) -> dict[str, str]:
    others = {**os.environ, **environ}.get("PYTHONPATH")
    return {**environ, "PYTHONPATH": os.pathsep.join(filter(None, [*map(str, first), others]))}


def clocks(run: Run) -> list[Path]:
    """Return the clocks of all machines."""
    return sorted((run.cluster / CLOCKS).glob("*.clock"))


def set_clock(clock: Path, jump_s: float) -> None:
    """Let a wall clock be so far ahead of the real one, at once in all its processes."""
    with clock.open("r+b") as file, mmap.mmap(file.fileno(), 0) as shared:
        memoryview(shared).cast("q")[0] = int(jump_s * 1e9)
