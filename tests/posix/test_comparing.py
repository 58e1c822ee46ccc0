"""Random programs on a mount and on tmpfs: all that they can see is equal.

Three processes share three files and a directory; the third one uses another mount of the cluster,
as if it was on another machine.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Self

import hypothesis
import pytest
from hypothesis import strategies as st
from hypothesis.strategies import SearchStrategy
from tests.posix.conftest import Namespace

pytestmark = pytest.mark.fuse


KNOWN_S: Final = 1.1
"""For so long a machine may use names and attributes that another one has changed."""

names = st.sampled_from(("a", "b", "c", "d", "d/a"))
slots = st.integers(0, 2)
offsets = st.sampled_from((0, 0, 1, 100, 4095, 4096, 10_000, 300_000))
lengths = st.sampled_from((1, 10, 4096, 5000, 70_000))
letters = st.sampled_from("ABCDEFGH")
created = st.sampled_from(
    (0, os.O_CREAT, os.O_CREAT, os.O_CREAT | os.O_TRUNC, os.O_EXCL | os.O_CREAT)
)
calls = st.one_of(
    st.tuples(st.just("open"), slots, names, st.sampled_from("rwwa"), created),
    st.tuples(st.just("f_write"), slots, offsets, lengths, letters),
    st.tuples(st.just("f_write"), slots, offsets, lengths, letters),
    st.tuples(st.just("f_read"), slots, offsets, lengths),
    st.tuples(st.just("f_truncate"), slots, offsets),
    st.tuples(st.just("f_map_write"), slots, offsets, lengths, letters),
    st.tuples(st.just("f_map_read"), slots, offsets, lengths),
    st.tuples(st.sampled_from(("f_stat", "f_sync", "close")), slots),
    st.tuples(st.sampled_from(("rename", "rename", "link", "symlink")), names, names),
    st.tuples(st.sampled_from(("unlink", "stat", "mkdir", "rmdir")), names),
    st.tuples(st.just("truncate"), names, offsets),
    st.tuples(st.just("chmod"), names, st.sampled_from((0o600, 0o755, 0o4711))),
    st.tuples(st.just("utime"), names, st.integers(1, 1 << 31)),
    st.tuples(st.just("setxattr"), names, st.sampled_from("xy"), letters),
    st.tuples(st.just("removexattr"), names, st.sampled_from("xy")),
)
programs = st.lists(st.tuples(st.sampled_from((0, 0, 1)), calls), min_size=20, max_size=40)
Program = list[tuple[int, tuple[Any, ...]]]


class Processes:
    """Processes that make their calls on both sides."""

    def __init__(self, namespace: Namespace, *mounts: str) -> None:
        namespace.shell("mkdir -p /mnt/plain")
        script = str(Path(__file__).with_name("both.py"))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._running = [
            namespace.start(sys.executable, script, mount, "/mnt/plain", **pipes)
            for mount in mounts
        ]
        self._folder = namespace.log.parent.name
        self._examples = itertools.count()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for one in self._running:
            one.communicate(timeout=60)

    def call(self, process: int, *call: Any) -> None:
        """Make a call on both sides. The results must be equal."""
        running = self._running[process]
        assert running.stdin is not None
        assert running.stdout is not None
        running.stdin.write(json.dumps(call) + "\n")
        running.stdin.flush()
        mounted, plain = json.loads(running.stdout.readline())
        assert mounted == plain, f"process {process}, {call}: {mounted}, not {plain}"

    def all(self, verb: str, *processes: int) -> None:
        """Make one call in several processes."""
        for process in processes:
            self.call(process, verb)

    def begin(self) -> None:
        """Go on in a new directory. Each process has three files open there."""
        folder = f"{self._folder}-{next(self._examples)}"
        for process in range(len(self._running)):
            self.call(process, "begin", folder)
            self.open(process)
        self.call(0, "f_write", 0, 0, 10_000, "-")
        self.call(0, "mkdir", "d")

    def open(self, process: int) -> None:
        """Open a file in each slot."""
        for slot, (name, how) in enumerate((("a", "w"), ("b", "a"), ("c", "w"))):
            self.call(process, "open", slot, name, how, os.O_CREAT)

    def run(self, program: Program, *processes: int) -> None:
        """Make the calls of a program, then compare everything that is there."""
        for process, call in program:
            self.call(processes[process % len(processes)], *call)
        self.call(processes[0], "tree")


def check[T](seed: int, examples: int, drawn: SearchStrategy[T], run: Callable[[T], None]) -> None:
    """Run random programs. A failure shows the program, and the command that repeats it."""

    @hypothesis.seed(seed)
    @hypothesis.settings(max_examples=examples, phases=[hypothesis.Phase.generate])
    @hypothesis.given(drawn)
    def example(found: T) -> None:
        test = os.environ["PYTEST_CURRENT_TEST"].partition("[")[0]
        hypothesis.note(f"to repeat it: pytest {test} --seeds 1 --first-seed {seed}")
        run(found)

    example()


@pytest.mark.more
@pytest.mark.seeds(1)
@pytest.mark.parametrize("examples", [20, pytest.param(200, marks=pytest.mark.mount)])
def test_two_processes(mount: Namespace, seed: int, examples: int) -> None:
    with Processes(mount, *[str(mount.directory)] * 2) as both:

        def run(program: Program) -> None:
            both.begin()
            both.run(program, 0, 1)

        check(seed, examples, programs, run)


@pytest.mark.more
@pytest.mark.seeds(1)
@pytest.mark.parametrize("examples", [2, pytest.param(20, marks=pytest.mark.mount)])
def test_two_machines(
    mount: Namespace, seed: int, examples: int, check_log: Callable[..., None]
) -> None:
    """They take turns. Before each one, the other has stored everything."""
    other, log = "/mnt/other", Path(f"{mount.log}.2")
    check_log(log)
    mount.shell(f"mkdir {other}")
    mount.nokv("mount", other, "--daemon", "--log", str(log), *mount.binding, *mount.options)
    with Processes(mount, str(mount.directory), str(mount.directory), other) as both:

        def run(turns: list[Program]) -> None:
            both.begin()
            here, there = (0, 1), (2,)
            for program in turns:
                both.all("leave", *there)
                time.sleep(KNOWN_S)
                both.all("arrive", *here)
                both.run(program, *here)
                here, there = there, here

        check(seed, examples, st.lists(programs, min_size=2, max_size=4), run)
    mount.nokv("umount", other)
