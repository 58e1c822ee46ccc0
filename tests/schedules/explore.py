"""All schedules of a few programs: every order in which the cluster may answer their requests.

Each schedule runs from the beginning, so its choices repeat it. Reads of different mounts commute:
of the orders that differ only in such pairs, one is tried (sleep sets).
"""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise
from typing import NamedTuple

from tests.schedules.cluster import MemoryCluster, Moment, Request, run
from tests.schedules.moves import write_packed
from tests.schedules.programs import Change, History, Kernel, Program
from tests.schedules.promises import check
from tests.unit.client.loopback import VOLUME

from nokv.client import AsyncClient
from nokv.objects.volume_marker import claim_volume
from nokv.wire.rpc import Propose, Query

WAIT_S = 1060.0
"""When programs that still wait never end, in event loop time."""

SLOW, SLOW_STEPS = 0.25, (12, 60)
"""In a random schedule, faults and this share of the other options wait for up to so many steps."""

START = Moment(0, 0)


class Broken(Exception):
    """A schedule after which a promise does not hold."""

    def __init__(self, schedule: Sequence[str], error: BaseException) -> None:
        self.schedule = tuple(schedule)
        self.tried = 0
        """How many schedules were run until it was found."""
        super().__init__(f"{error}\n  " + "\n  ".join(schedule))

    def length(self) -> int:
        """Return the number of steps and of changes between mounts."""
        mounts = [step[0] for step in self.schedule]
        return len(mounts) + sum(one != other for one, other in pairwise(mounts))


@dataclass(frozen=True)
class Case:
    """Programs of the mounts A and B, and what may go wrong at A."""

    programs: tuple[tuple[str, str], ...]
    """(mount, steps)"""
    files: tuple[tuple[str, str], ...] = (("f", "00"),)
    """Names and contents at the beginning."""
    before: tuple[tuple[str, str], ...] = ()
    """Programs that have ended."""
    faults: tuple[str, ...] = ()
    """Each happens at most once, in this order. `lose`: an answer to a command is lost. `end`: the
    session ends for the mount, `expire`: and in the cluster. `die`: the mount ends."""
    valid_s: float = 1.0
    """0 as with `--uncached`: the kernel then sends GETATTR between LOOKUP and OPEN."""
    is_packed: bool = False
    """Whether `files` lie in packs."""

    @property
    def errors(self) -> set[int]:
        """Errors that programs may get."""
        text = " ".join(steps for _, steps in self.programs)
        errors = {0, errno.EIO} if self.faults else {0}
        if "unlink" in text or "rename" in text:
            errors.add(errno.ENOENT)
            is_changed = any(verb in text for verb in ("write", "append", "truncate"))
            is_shared = len({mount for mount, _ in self.programs}) > 1
            if self.faults or "lock" in text or (is_changed and is_shared):
                errors.add(errno.ESTALE)
        return errors


class Step(NamedTuple):
    """Something that may happen next."""

    mount: int
    kind: int
    """0: inside the mount, 1: it reads the state of the cluster, 2: it may change that."""
    happen: Callable[[], None]

    def commutes(self, other: Step) -> bool:
        """Return whether the order of two steps does not matter."""
        return self.mount != other.mount and self.kind + other.kind <= 2


@dataclass
class Choice:
    """A point where several things may happen next."""

    options: dict[str, Step]
    covered: dict[str, Step]
    """Options whose schedules were already tried."""
    chosen: str = ""

    def choose(self) -> bool:
        """Choose what was not tried. Return False if nothing is left."""
        left = [one for one in self.options if one not in self.covered]
        self.chosen = left[0] if left else ""
        return bool(left)

    def after(self) -> dict[str, Step]:
        """Return what remains covered after the chosen step."""
        step = self.options[self.chosen]
        return {name: one for name, one in self.covered.items() if one.commutes(step)}


class Schedule:
    """One run. It follows `path` and extends it, at random with `rng`."""

    def __init__(self, case: Case, path: list[Choice], rng: random.Random | None = None) -> None:
        self._case, self._path, self._rng = case, path, rng
        self.names: list[str] = []
        self.is_new = True
        """Whether no equivalent schedule was tried."""
        self._cluster = MemoryCluster()
        self.history = History(self._cluster)
        self._faults = list(case.faults)
        self._ended = asyncio.Event()
        self._turns: dict[str, tuple[int, asyncio.Future[None]]] = {}
        self._due: dict[str, float] = {}
        """With `rng`: the step at which each option should happen."""
        self._programs: list[tuple[int, asyncio.Task[int]]] = []

    def run(self) -> None:
        """Run the programs; raise Broken."""
        try:
            run(self._main(), self._next)
            if self.is_new:
                check(self.history)
        except Exception as error:
            raise Broken(self.names, error) from error

    async def _main(self) -> None:
        await claim_volume(self._cluster.state.store.inner, VOLUME)
        self._kernels = kernels = [Kernel(self._cluster, self._case.valid_s) for _ in range(3)]
        write = write_packed if self._case.is_packed else AsyncClient.write_bytes
        for name, text in self._case.files:
            await write(kernels[2].client, f"/{name}", text.encode())
            inode = kernels[2].inode_at(name)
            for of, put in ((name, inode), (inode, text)):
                change = Change(of, 2, START, put, done=START, stored=START)
                self.history.changes.append(change)
        for kernel in kernels:
            await kernel.client.session_id()
        session = kernels[0].client.core.session_now
        assert session is not None
        self._session = session
        for number, (mount, text) in enumerate((*self._case.before, *self._case.programs), 1):
            at = "AB".index(mount)
            program = Program(self.history, kernels[at], at, number)
            if number <= len(self._case.before):
                await program.run(text, _at_once)
            else:
                running = program.run(text, partial(self._turn, at, number))
                self._programs.append((at, asyncio.ensure_future(running)))
        self._cluster.is_held = True
        await self._ended.wait()
        self._cluster.is_held = False
        if not self.is_new:
            return
        for mount, task in self._programs:
            if mount not in self._cluster.dead:
                error = await task
                assert error in self._case.errors, f"a program got {errno.errorcode[error]}"
        for name in dict.fromkeys(one.of for one in self.history.changes if type(one.of) is str):
            await Program(self.history, kernels[2], 2, 9).run(f"open {name}; read", _at_once)

    # ------------------------------------------------------------ what happens next

    def _next(self) -> bool:
        """Let one thing happen. Return False if only time can pass."""
        if not self._cluster.is_held or self._ended.is_set():
            return False
        are_done = all(task.done() or mount in self._cluster.dead for mount, task in self._programs)
        steps = self._steps(are_done=are_done)
        if not steps:
            if are_done:
                self._ended.set()
            else:
                assert asyncio.get_running_loop().time() < WAIT_S, "a program waits for ever"
            return are_done
        step = self._choose(steps)
        if step:
            self.names.append(step)
            steps[step].happen()
        else:
            self.is_new = False
            self._ended.set()
        return True

    def _choose(self, options: dict[str, Step]) -> str:
        depth = len(self.names)
        if depth == len(self._path):
            covered = self._path[-1].after() if self._path else {}
            if self._rng is not None:
                options = self._in_random_order(options, self._rng)
            choice = Choice(options, covered)
            if not choice.choose():
                return ""
            self._path.append(choice)
        assert self._path[depth].options.keys() == options.keys(), "a schedule does not repeat"
        return self._path[depth].chosen

    def _in_random_order(self, options: dict[str, Step], rng: random.Random) -> dict[str, Step]:
        """Sort the options by a delay that each one draws when it appears.

        A new draw in each step would hardly ever delay a request for long, or put a fault late.
        """
        now = len(self.names)
        self._due = {name: due for name, due in self._due.items() if name in options}
        for name in options:
            if name not in self._due:
                is_slow = name in self._case.faults or rng.random() < SLOW
                self._due[name] = now + rng.uniform(0, rng.choice(SLOW_STEPS) if is_slow else 2)
        return {name: options[name] for name in sorted(options, key=self._due.__getitem__)}

    async def _turn(self, mount: int, number: int, step: str) -> None:
        """Wait until a program may take its next step."""
        turn = asyncio.get_running_loop().create_future()
        self._turns[f"{'AB'[mount]}, program {number}: {step}"] = mount, turn
        await turn

    def _steps(self, *, are_done: bool) -> dict[str, Step]:
        cluster, found = self._cluster, dict[str, Step]()
        for name, (mount, turn) in self._turns.items():
            if not turn.done() and mount not in cluster.dead:
                found[name] = Step(mount, 0, partial(turn.set_result, None))
        for one in cluster.enabled():
            kind = 1 if isinstance(one.body, Query) else 2
            found[one.name] = Step(one.client, kind, partial(cluster.apply, one))
        fault = self._faults[0] if self._faults else ""
        if fault == "lose":
            for one in cluster.enabled():
                if one.client == 0 and isinstance(one.body, Propose):
                    found[f"{one.name}, answer lost"] = Step(0, 2, partial(self._lose, one))
        elif fault and (found or not are_done):
            kind = 2 if fault == "expire" else 0
            found[fault] = Step(0, kind, partial(self._fail, fault))
        return found

    def _lose(self, request: Request) -> None:
        self._faults.pop(0)
        self._cluster.apply(request, lost=True)

    def _fail(self, fault: str) -> None:
        self._faults.pop(0)
        match fault:
            case "end":
                self._session._valid_until_ns = 0
            case "die":
                self._cluster.dead.add(0)
            case "expire":
                self._cluster.state.expire(self._session.id)


async def _at_once(_: str) -> None:
    """Let a program go on."""


def schedules(case: Case) -> Iterator[Schedule]:
    """Yield all schedules that differ, before they run."""
    path: list[Choice] = []
    while True:
        schedule = Schedule(case, path)
        yield schedule
        while path:
            last = path[-1]
            last.covered[last.chosen] = last.options[last.chosen]
            if last.choose():
                break
            path.pop()
        else:
            return


def explore(case: Case, limit: int | None = None) -> int:
    """Run all schedules, or the first ones. Return their number. Raise Broken."""
    count = 0
    for tried, schedule in enumerate(islice(schedules(case), limit), 1):
        try:
            schedule.run()
        except Broken as broken:
            broken.tried = tried
            raise
        count += schedule.is_new
    return count


def shortest(case: Case, limit: int = 1000) -> Broken | None:
    """Run schedules. Return the failure with the fewest steps and changes between mounts."""
    found: list[Broken] = []
    for schedule in islice(schedules(case), limit):
        try:
            schedule.run()
        except Broken as broken:
            found.append(broken)
    return min(found, key=Broken.length, default=None)
