"""One node's state is damaged while clients work. No other node and no file may suffer.

A row of some family changes or disappears on the disk, or the node applies one entry wrongly.
Whatever that node answers or logs until its repair is excused.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import random
from collections import Counter
from contextlib import suppress
from pathlib import Path

import msgspec
from tests.simulation.whole.cluster import SETTINGS, Cluster
from tests.simulation.whole.loop import CURRENT, Loop
from tests.simulation.whole.operator import Operator
from tests.simulation.whole.replicas import compare_replicas

import nokv
from nokv.backup.continuous.layout import LAST
from nokv.client.fs import AsyncClient
from nokv.errors import NokvError
from nokv.kv.digest import SCAN_END
from nokv.kv.scan import scan
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.formats import STATE_FORMAT

FAMILIES = [family for family in Family if family != Family.FIELDS]
"""That one is reserved, and has no rows."""
KINDS = ("changed row", "changed row", "dropped row", "wrong row", "wrong result")
FILES = {f"/kept/part-{number}": bytes([number]) * 20_000 for number in range(12)}
PATIENT = nokv.ClientConfig(deadline_s=60.0, agent="judge")
HASTY = nokv.ClientConfig(deadline_s=3.0, agent="writer")
REPAIR_S = 60.0
IDLE_S = 13.0
log = logging.getLogger("simulation")


class Damage:
    """One run. The seed chooses the family, so consecutive seeds damage each one."""

    def __init__(self, seed: int, folder: Path, loop: Loop, rng: random.Random) -> None:
        self._rng = rng
        self._family = FAMILIES[seed % len(FAMILIES)]
        settings = {"worker.grace_ms": "500", "damage.scan_pause_ms": rng.choice(["2000", "12000"])}
        self._cluster = Cluster(folder / "cluster", loop, rng, SETTINGS | settings)
        self._cluster.is_old = False
        self._cluster.store.on_put = self._check_put
        loop.set_exception_handler(self._cluster.on_exception)
        self._victim = 0
        self._bad_row = b""
        """As an image would contain it."""
        self._found: list[str] = []
        self._events: list[object] = []
        self.answers = 0
        self.faults: Counter[str] = Counter()

    def judge(self) -> list[str]:
        return self._found

    @property
    def trace(self) -> str:
        return hashlib.sha256(repr(self._events).encode()).hexdigest()[:16]

    async def play(self) -> None:
        cluster = self._cluster
        for handler in logging.getLogger().handlers:
            handler.addFilter(self._excuse)
        cluster.start(*cluster.nodes)
        async with cluster.connect(cluster.addresses, config=PATIENT) as fs:
            while not await fs.core.speaks(STATE_FORMAT):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            await _fill(fs)
            async with fs.lock("/tree/locked"):
                writers = [asyncio.create_task(self._write(number)) for number in range(2)]
                await asyncio.sleep(self._rng.uniform(1, 3))
                await self._strike()
                await self._disturb()
                await self._await_repair()
                for writer in writers:
                    writer.cancel()
            await self._check(fs)
        await self._check_idle()

    def _excuse(self, record: logging.LogRecord) -> bool:
        if record.levelno >= logging.ERROR and CURRENT.get().machine == self._victim:
            record.levelno = logging.WARNING
        return True

    async def _write(self, number: int) -> None:
        """Replace files, so that the collector has work, and use the rows of all families."""
        rng = random.Random(self._rng.getrandbits(64))
        while True:
            with suppress(NokvError):
                async with self._cluster.connect(self._cluster.addresses, config=HASTY) as fs:
                    for _ in range(20):
                        path = f"/tree/file-{number}-{rng.randrange(3)}"
                        await fs.write_bytes(path, rng.randbytes(20_000))
                        await fs.setxattr("/tree/linked", "user.note", rng.randbytes(8))
                        self.answers += 1
                        self._events.append(asyncio.get_running_loop().time())
                        await asyncio.sleep(rng.uniform(0, 0.6))
            await asyncio.sleep(0.2)

    # ------------------------------------------------------------ the faults

    async def _strike(self) -> None:
        cluster, rng = self._cluster, self._rng
        node = self._victim = rng.choice([cluster.leader_or(1), rng.choice(cluster.nodes)])
        kind, part = rng.choice(KINDS), cluster.parts[node, 0]
        self.faults[kind] += 1
        while not part.port.between_entries:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        kv, total = part.kv, part.kv._total
        # Each entry rewrites these two from memory.
        rewritten = {(Family.META, keys.POSITION), (Family.META, keys.COUNTERS)}
        rows = kv.scan(self._family, b"", SCAN_END)
        key, value = rng.choice([one for one in rows if (self._family, one[0]) not in rewritten])
        log.info("node %d gets a %s: %s %r", node, kind, self._family.name, key)
        changed = _changed(value, rng)
        if kind == "wrong result":
            part.port.machine.counters.fingerprint = rng.randbytes(16)
            return
        kv.write(self._family, [(key, None if kind == "dropped row" else changed)])
        if kind != "wrong row":  # The disk does not update the running digest.
            kv._total = total
            self._bad_row = msgspec.msgpack.encode([key, changed])[1:] * (len(value) > 16)
        part.port.commit()
        if rng.random() < 0.3:
            await cluster.restart(node)

    async def _disturb(self) -> None:
        """Let the damaged node lead, and take power or a peer away during its repair."""
        cluster, rng = self._cluster, self._rng
        if rng.random() < 0.7:
            await Operator(cluster, rng).hand_over(self._victim, 0)
        if rng.random() < 0.5:
            await asyncio.sleep(rng.choice([0.3, 2.0, 12.0]) * rng.random())
            node = rng.choice(cluster.nodes)
            self.faults["kill"] += 1
            cluster.kill(node)
            await asyncio.sleep(rng.uniform(0, 3))
            cluster.start(node)

    # ------------------------------------------------------------ the promise

    async def _await_repair(self) -> None:
        """Wait until the state is right again. A later write may also have made it so."""
        await asyncio.sleep(1.0)  # for the comparison of the next entries
        try:
            async with asyncio.timeout(REPAIR_S):
                while not self._is_right():  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
        except TimeoutError:
            self._found.append(f"Node {self._victim} was not repaired.")

    def _is_right(self) -> bool:
        parts = [self._cluster.parts.get((node, 0)) for node in self._cluster.nodes]
        if not all(parts) or any(part.not_ready() or part.integrity.damage for part in parts):
            return False
        with self._cluster.parts[self._victim, 0].kv.open_reader() as reader:
            return not scan(reader).damage

    async def _check(self, fs: AsyncClient) -> None:
        cluster = self._cluster
        for node in cluster.nodes:
            if node != self._victim and cluster.parts[node, 0].integrity.health().repaired_ns:
                self._found.append(f"Node {node} was intact, and was repaired.")
            for path, data in FILES.items():
                try:
                    is_same = await fs.reading_from(node).read_bytes(path) == data
                except NokvError as error:
                    self._found.append(f"Node {node} cannot read {path}: {error}")
                else:
                    if not is_same:
                        self._found.append(f"Node {node} has other bytes in {path}.")
        self._found += await compare_replicas(cluster)

    def _check_put(self, name: str, data: bytes) -> None:
        """The last part makes an image count. These small ones have no other."""
        if self._bad_row and name.endswith(LAST) and self._bad_row in data:
            self._found.append(f"The damaged row has reached the backup: {name}")

    async def _check_idle(self) -> None:
        """Scans go on, and must add nothing to the log but the ticks of waiting tombstones."""
        await asyncio.sleep(IDLE_S)
        machine = self._cluster.parts[self._victim, 0].port.machine
        version = machine.version
        await asyncio.sleep(IDLE_S)
        if machine.version != version:
            self._found.append("An idle volume has applied commands.")


def _changed(value: bytes, rng: random.Random) -> bytes:
    if not value:
        return b"\1"
    at = rng.choice([len(value) - 1, rng.randrange(len(value))])
    return value[:at] + bytes([value[at] ^ 1 << rng.randrange(8)]) + value[at + 1 :]


async def _fill(fs: AsyncClient) -> None:
    """Create rows of every family."""
    await fs.workspaces.create("/kept")
    for path, data in FILES.items():
        await fs.write_bytes(path, data)
    await fs.mkdir("/tree")
    for name in ("locked", "linked", "replaced"):
        await fs.write_bytes(f"/tree/{name}", bytes(20_000))
    await fs.link("/tree/linked", "/tree/link")
    await fs.setxattr("/tree/locked", "user.note", b"text")
    await fs.copy("/tree/linked", "/tree/copy")
    await fs.clone("/kept", "/clone")
    await fs.write_bytes("/clone/part-0", bytes(20_000))
    await fs.snapshots.create("/clone", "kept", hold=True)
    await fs.write_bytes("/clone/part-0", bytes(30_000))
