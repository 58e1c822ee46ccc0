"""Writers that log every outcome, and a check of the namespace against their logs.

Each writer has a directory with a file `state`. It creates files, replaces the contents of `state`,
and replaces them on condition that the generation is the last one it saw. It logs each attempt in a
journal outside the cluster before it sends the command, and the outcome afterwards:

- `done`: acknowledged. It must have been applied exactly once.
- `unknown`: sent, outcome unknown. It may have been applied, at most once.
- `failed`: certainly not applied.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from nokv.client.cluster.core import ClientConfig
from nokv.client.fs import AsyncClient
from nokv.errors import DeadlineExceeded, GenerationMismatch, NokvError, OutcomeUnknown
from nokv.testing.harness import harness
from nokv.types.events import EventKind
from nokv.types.limits import INLINE_BYTES_MAX
from nokv.types.reads import Event

PATIENT: Final = ClientConfig(deadline_s=300.0, session_ttl_s=600.0, parallel=2)
"""Long deadlines, so that outcomes are not unknown just because the machine is busy."""
WRITERS: Final = 8
PAUSE_S: Final = 0.05
"""Between two writes, so that the machine has time for the nodes, and for those that restart."""
LARGE_EVERY: Final = 24
"""Every n-th body is too large for the metadata, so that objects are replaced too."""


class Journal:
    """A file of JSON lines. Each line is written before the program continues."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        path.parent.mkdir(parents=True, exist_ok=True)
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)

    def write(self, **fields: object) -> None:
        """Append a line."""
        os.write(self._fd, json.dumps(fields).encode() + b"\n")

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)


def read_journal(path: Path) -> list[dict[str, Any]]:
    """Return the attempts in order, each with its `outcome`, which is unknown unless logged."""
    found: dict[int, dict[str, Any]] = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        fields = json.loads(line)
        found.setdefault(fields["number"], {"outcome": "unknown"}).update(fields)
    return [found[number] for number in sorted(found)]


class Writer:
    """A writer with its own client, session and journal."""

    def __init__(self, cluster: str, directory: str, journal: Path, name: str) -> None:
        self.directory: Final = directory
        self.journal: Final = Journal(journal)
        self.acknowledged = 0
        self._told = asyncio.Event()
        self._cluster = cluster
        self._name = name
        self._generation = 0
        self._number = 0

    async def run(self, stop: asyncio.Event) -> None:
        """Write continuously until `stop` is set."""
        config = replace(PATIENT, agent=f"writer-{self._name}")
        async with harness(self._cluster, config=config) as client:
            fs = client.fs
            try:
                await fs.mkdir(self.directory)
                while not stop.is_set():
                    self._number += 1
                    await self._one(fs, self._number)
                    await asyncio.sleep(PAUSE_S)
            finally:
                self.journal.close()

    async def _one(self, fs: AsyncClient, number: int) -> None:
        kind = ("create", "set", "replace")[number % 3]
        self.journal.write(number=number, kind=kind, generation_before=self._generation)
        try:
            if kind == "create":
                attr = await fs.create(f"{self.directory}/file-{number}")
                generation = attr.version
            else:
                expected = None if kind == "set" else self._generation
                info = await fs.write_bytes(
                    f"{self.directory}/state", self.body(number), if_generation=expected
                )
                self._generation = generation = info.generation
        except DeadlineExceeded, OutcomeUnknown:
            self.journal.write(number=number, outcome="unknown")
            self._generation = (await fs.stat(f"{self.directory}/state")).generation
        except NokvError as error:
            self.journal.write(number=number, outcome="failed", error=str(error))
            if not isinstance(error, GenerationMismatch):
                raise
            self._generation = (await fs.stat(f"{self.directory}/state")).generation
        else:
            self.acknowledged += 1
            self._told.set()
            self.journal.write(number=number, outcome="done", generation=generation)

    async def wait_acknowledged(self, count: int) -> None:
        """Wait until `count` writes were acknowledged."""
        while self.acknowledged < count:
            self._told.clear()
            await self._told.wait()

    def body(self, number: int) -> bytes:
        """Return the contents that write number `number` gives to `state`."""
        text = f"{self.directory} {number}\n".encode()
        return text * (INLINE_BYTES_MAX // len(text) + 1 if number % LARGE_EVERY == 1 else 1)


@dataclass
class Verdict:
    """The result of a check of the journals."""

    done: int = 0
    unknown: int = 0
    unknown_applied: int = 0
    lost: list[str] = field(default_factory=list)
    duplicated: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)

    @property
    def holds(self) -> bool:
        """Whether the check found no problem."""
        return not (self.lost or self.duplicated or self.wrong)

    def problems(self) -> str:
        """Return the first problems as text."""
        return "; ".join([*self.lost, *self.duplicated, *self.wrong][:5])


@asynccontextmanager
async def writing(
    cluster: str, base: str, journals: Path, count: int = WRITERS
) -> AsyncIterator[list[Writer]]:
    """Create `base` and run writers below it for the duration of a block."""
    async with harness(cluster, config=PATIENT) as client:
        await client.fs.mkdir(base)
    writers = [
        Writer(cluster, f"{base}/writer-{i}", journals / f"writer-{i}", f"{i}")
        for i in range(count)
    ]
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for writer in writers:
            tasks.create_task(writer.run(stop))
        try:
            yield writers
        finally:
            stop.set()


async def check_writers(fs: AsyncClient, writers: Iterable[Writer], cursor: int = 0) -> Verdict:
    """Compare the journals with the namespace and with the events after `cursor`."""
    by_parent: dict[int, list[Event]] = {}
    async for event in fs.events(cursor):
        if event.chain:
            by_parent.setdefault(event.chain[0], []).append(event)
    verdict = Verdict()
    for writer in writers:
        directory = await fs.stat(writer.directory)
        await _check_one(fs, writer, by_parent.get(directory.inode, []), verdict)
    return verdict


async def _check_one(
    fs: AsyncClient, writer: Writer, events: list[Event], verdict: Verdict
) -> None:
    journal = read_journal(writer.journal.path)
    there = set(await fs.listdir(writer.directory))
    created = Counter(event.name for event in events if event.kind == EventKind.CREATE)
    published = [event for event in events if event.kind == EventKind.PUBLISH]
    generations = Counter(event.generation for event in published)
    outcomes = Counter((event.session, event.seq) for event in events)
    verdict.duplicated += [
        f"{writer.directory}: {key} twice" for key, n in outcomes.items() if n > 1
    ]
    acknowledged = 0
    possible = 0
    for attempt in journal:
        number, outcome = attempt["number"], attempt["outcome"]
        shown = f"{writer.directory} {attempt['kind']} {number}"
        verdict.done += outcome == "done"
        verdict.unknown += outcome == "unknown"
        if attempt["kind"] == "create":
            name = f"file-{number}"
            seen = created[name.encode()]
            _judge(verdict, shown, outcome, seen)
            if (name in there) != (seen > 0):
                verdict.wrong.append(f"{shown}: the listing and the events differ")
        elif outcome == "done":
            acknowledged += 1
            _judge(verdict, shown, outcome, generations[attempt["generation"]])
        else:
            possible += outcome == "unknown"
    extra = len(published) - acknowledged
    if extra > possible:
        verdict.duplicated.append(
            f"{writer.directory}/state: {len(published)} generations after {acknowledged} "
            f"acknowledged and {possible} unknown writes"
        )
    verdict.unknown_applied += max(0, extra)
    await _check_state(fs, writer, journal, max(generations, default=0), verdict)


def _judge(verdict: Verdict, shown: str, outcome: str, seen: int) -> None:
    if outcome == "done" and seen == 0:
        verdict.lost.append(shown)
    elif seen > 1:
        verdict.duplicated.append(shown)
    elif outcome == "failed" and seen:
        verdict.wrong.append(f"{shown}: failed, but was applied")
    elif outcome == "unknown":
        verdict.unknown_applied += seen


async def _check_state(
    fs: AsyncClient, writer: Writer, journal: list[dict[str, Any]], newest: int, verdict: Verdict
) -> None:
    """Check that the current generation is the newest in the events, with the right contents."""
    if not newest:
        return
    state = f"{writer.directory}/state"
    attr, body = await fs.stat(state), await fs.read(state)
    if attr.generation != newest:
        verdict.wrong.append(f"{state} has generation {attr.generation}, the events {newest}")
    writes = [attempt for attempt in journal if attempt["kind"] != "create"]
    known = [a["number"] for a in writes if a.get("generation") == newest]
    allowed = known or [a["number"] for a in writes if a["outcome"] == "unknown"]
    if body not in [writer.body(number) for number in allowed]:
        verdict.wrong.append(f"{state} is {body[:60]!r}, expected one of the writes {allowed}")
