"""Runs the workload step by step, and judges what a power cut left of it."""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any

from tests.powercut.workload import expected_digests

ROOT = Path(__file__).parents[2]

STEPS_MAX = 160
DIGESTS = expected_digests(STEPS_MAX)


class DiedError(Exception):
    """The process ended without an answer."""


class Workload:
    """A process of `workload.py`."""

    def __init__(self, *arguments: object, pass_fds: tuple[int, ...] = ()) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.powercut.workload", *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=ROOT,
            pass_fds=pass_fds,
        )

    def listen(self) -> list[Any]:
        """Return its next message. Raises DiedError."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise DiedError
        message: list[Any] = json.loads(line)
        return message

    def tell(self, line: str) -> None:
        """Send a line. Raises DiedError."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(line.encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            raise DiedError from None

    def ask(self, line: str) -> list[Any]:
        """Send a line and return the answer. Raises DiedError."""
        self.tell(line)
        return self.listen()

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._process.pid

    def kill(self) -> None:
        """End it, as far as it still runs."""
        self._process.kill()
        self._process.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


@dataclass
class Acknowledged:
    """What the workload was promised, and when, counted in events."""

    messages: list[tuple[int, list[Any]]] = field(default_factory=list)

    def add(self, events: int, message: list[Any]) -> None:
        """Note a message that came after that many events."""
        self.messages.append((events, message))

    def judge(self, event: int, found: list[Any]) -> str:
        """Return what is wrong with a survivor of a cut just before `event`, or nothing.

        Its step is the last one that was committed or shown by an opening, or the next, and its
        content that of the step.
        """
        if found[0] != "opened":
            return f"it does not open: {found[1]}"
        step = max((message[1] for count, message in self.messages if count <= event), default=0)
        if found[1] not in {step, step + 1}:
            return f"step {step} was acknowledged, step {found[1]} is there"
        if found[2] != DIGESTS[found[1]]:
            return f"the content is not that of step {found[1]}"
        return ""


def run_steps(
    workload: Workload,
    commands: Iterable[str],
    events: Callable[[], int],
    acknowledged: Acknowledged | None = None,
) -> Acknowledged:
    """Let the workload do each command (`workload.run`), noting when it answered.

    Its answers are added to `acknowledged`, which holds those of earlier processes.
    """
    acknowledged = acknowledged or Acknowledged()
    message = workload.listen()
    acknowledged.add(events(), message)
    for command in commands:
        message = workload.ask(command)
        acknowledged.add(events(), message)
    return acknowledged


@functools.cache
def _checker() -> Workload:
    """The process that opens images; all tests share it."""
    checker = Workload("check")
    atexit.register(checker.kill)
    return checker


def first_problem(images: Path, store: str, acknowledged: Acknowledged) -> tuple[int, str]:
    """Judge images NNNNN/KIND/store; return how many were judged, and the first problem or "".

    More than half of them are equal to an earlier one, which is opened once.
    """
    judged = 0
    found: dict[bytes, list[Any]] = {}
    for point in sorted(images.iterdir()):
        for image in sorted(point.iterdir()):
            content = _sum(image)
            if content not in found:
                found[content] = _open(image / store)
            judged += 1
            problem = acknowledged.judge(int(point.name), found[content])
            if problem:
                return judged, f"{point.name}/{image.name}: {problem}"
            shutil.rmtree(image)
    return judged, ""


def _sum(folder: Path) -> bytes:
    """Return a hash of all names and contents in a folder."""
    summed = blake2b()
    for path in sorted(folder.rglob("*")):
        data = path.read_bytes() if path.is_file() else b""
        summed.update(b"%s\0%d\0%s" % (os.fsencode(path.relative_to(folder)), len(data), data))
    return summed.digest()


def _open(store: Path) -> list[Any]:
    """Open an image in another process: a damaged one may kill it."""
    try:
        return _checker().ask(str(store))
    except DiedError:
        _checker().kill()
        _checker.cache_clear()
        return ["failed", "the process died"]
