"""The faults of a campaign, and when they happen."""

from __future__ import annotations

import asyncio
import random
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar, Final, NamedTuple

from nokv.errors import ConfigError, NokvError
from nokv_campaign import environments
from nokv_campaign.cluster import Cluster
from nokv_campaign.damage import DamagedNode
from nokv_campaign.proxy import Link
from nokv_campaign.workloads import WORKLOADS

FIRST_S: Final = 2.0
"""Clients work undisturbed before the first fault."""
GAP_S: Final = (1.0, 4.0)
"""Between two faults of one group."""

TRIES: Final = 1000
"""Attempts to draw faults of all kinds."""

PROGRAMS: Final = 60
"""Clients and mounts are chosen by the remainder of a number up to this one."""


class Nemesis(ABC):
    """One kind of fault. Those of a group never overlap, those of different groups may."""

    group: ClassVar[str]
    lasts_s: ClassVar[tuple[float, float]]
    is_first: ClassVar[bool] = False
    """Whether it happens only once, before the others of its group."""
    harms = "node {}"
    """What it harms; {} is replaced by `node`."""
    has_acted = True
    """False if another fault was in its way."""
    effect = ""
    """What was seen of it."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        self.cluster: Final = cluster
        self.node: Final = node

    @abstractmethod
    def begin(self) -> None:
        """Harm the cluster."""

    @abstractmethod
    def end(self) -> None:
        """Undo it. For a killed node this means that its process answers again."""


class Kill(Nemesis):
    """Kill a node (kill -9), and start it again."""

    group = "processes"
    lasts_s = (0.2, 6.0)

    def begin(self) -> None:
        self.cluster.kill(self.node)

    def end(self) -> None:
        self.cluster.start(self.node)


class Pause(Nemesis):
    """Suspend all processes of a node, so that it wakes up with an old view of the world."""

    group = "processes"
    lasts_s = (0.5, 6.0)

    def begin(self) -> None:
        self.cluster.pause(self.node)

    def end(self) -> None:
        self.cluster.resume(self.node)


class RestartAll(Nemesis):
    """Kill all nodes at once, and start them again."""

    group = "processes"
    lasts_s = (0.2, 2.0)
    harms = "all nodes"

    def begin(self) -> None:
        for node in self.cluster.nodes:
            self.cluster.kill(node)

    def end(self) -> None:
        self.cluster.start(*self.cluster.nodes)


class RollingRestart(Nemesis):
    """Stop and start one node after the other, as for an upgrade."""

    group = "processes"
    lasts_s = (0.0, 0.0)
    harms = "all nodes"

    def begin(self) -> None:
        for node in self.cluster.nodes:
            self.cluster.stop(node)
            self.cluster.start(node)
            self.cluster.local.wait_ready([node])

    def end(self) -> None:
        pass


class Upgrade(RollingRestart):
    """Begin with the latest release, and restart one node after the other with this build."""

    is_first = True

    def begin(self) -> None:
        before = self.cluster.state_format()
        for node in self.cluster.nodes:
            time.sleep(FIRST_S)  # Clients work with each mixture of builds.
            self.cluster.upgrade(node)
        self.cluster.local.wait_upgraded()
        self.effect = f"state format {before} became {self.cluster.state_format()}"


class ReplaceMember(Nemesis):
    """Add a new node, and remove the oldest one, which is sometimes dead by then."""

    group = "processes"
    lasts_s = (1.0, 3.0)

    def __init__(self, cluster: Cluster, node: int) -> None:
        super().__init__(cluster, cluster.nodes[0])
        self._is_lost = node % 2 == 0

    def begin(self) -> None:
        if self._is_lost:
            self.cluster.kill(self.node)

    def end(self) -> None:
        self.effect = f"the voters are {self.cluster.replace_oldest()}"


class PowerCut(Nemesis):
    """Cut the power of a node, and every other time then of all. Unsynced data is lost or torn."""

    group = "processes"
    lasts_s = (0.2, 4.0)

    def begin(self) -> None:
        self._sectors = self.cluster.cut_power(self.node)

    def end(self) -> None:
        if next(self.cluster.blackouts):
            self.harms = "node {}, then all nodes"
            self._sectors += self.cluster.cut_power(*self.cluster.nodes)
        self.effect = f"{self._sectors} sectors were not synced"
        self.cluster.start(*self.cluster.nodes)


class Damage(Nemesis):
    """Flip bits in the database of a stopped node, let it lead, and wait for its repair."""

    group = "processes"
    lasts_s = (0.0, 0.0)

    def begin(self) -> None:
        damaged = DamagedNode(self.cluster, self.node)
        log = self.cluster.local.folder.log_path(self.node)
        start = log.stat().st_size
        try:
            damaged.flip_until_replaced()
        finally:
            self.cluster.damaged_logs.append((log, range(start, log.stat().st_size)))
            self.effect = "; ".join(damaged.events)

    def end(self) -> None:
        pass


class Transfer(Nemesis):
    """Transfer the leadership to another node, as an operator does."""

    group = "leader"
    lasts_s = (0.0, 4.0)
    harms = "the leader"

    def begin(self) -> None:
        try:
            self.effect = f"node {asyncio.run(self.cluster.transfer())} leads"
        except NokvError:
            self.has_acted = False

    def end(self) -> None:
        pass


class JumpClocks(Nemesis):
    """Let the clocks of nodes, clients and mounts drift, and jump by up to eleven days."""

    group = "clocks"
    lasts_s = (1.0, 8.0)
    harms = "all clocks"

    def begin(self) -> None:
        rng, clocks = random.Random(self.node), environments.clocks(self.cluster.run)
        jumps_s = [rng.choice((-1, 0, 1)) * 10 ** rng.uniform(0, 6) for _ in clocks]
        for clock, jump_s in zip(clocks, jumps_s, strict=True):
            environments.set_clock(clock, jump_s)
        self.effect = f"jumps from {min(jumps_s):+.0f} s to {max(jumps_s):+.0f} s"

    def end(self) -> None:
        for clock in environments.clocks(self.cluster.run):
            environments.set_clock(clock, 0)


class FullDisk(Nemesis):
    """Leave no space on the disk of a node. If it ends, start it again when there is space."""

    group = "processes"
    lasts_s = (1.0, 6.0)

    def begin(self) -> None:
        self.cluster.disks[self.node].fill()

    def end(self) -> None:
        self.cluster.disks[self.node].clear()
        self.cluster.start(self.node)


class Partition(Nemesis):
    """Cut a node off from the others."""

    group = "network"
    lasts_s = (1.0, 8.0)

    def begin(self) -> None:
        for other in self.cluster.nodes:
            if other != self.node:
                self.cluster.cut(self.node, other)
                self.cluster.cut(other, self.node)

    def end(self) -> None:
        self.cluster.heal()


class OneWay(Partition):
    """Let a node send to the others, but receive nothing from them."""

    def begin(self) -> None:
        for other in self.cluster.nodes:
            if other != self.node:
                self.cluster.cut(other, self.node)


class SlowLink(Partition):
    """Delay everything between a node and the others by 100 ms."""

    def begin(self) -> None:
        self.cluster.slow(self.node, 0.1)


class Refuse(Partition):
    """Cut all connections of a node with nodes and clients, and refuse new ones."""

    lasts_s = (0.1, 2.0)

    def begin(self) -> None:
        self.cluster.refuse(self.node)


class Reset(Partition):
    """Cut some connections of a node with nodes and clients."""

    lasts_s = (0.1, 0.3)

    def begin(self) -> None:
        count = self.cluster.harm_connections(self.node, self._harm)
        self.has_acted, self.effect = count > 0, f"{count} of its connections"

    def _harm(self, link: Link) -> None:
        link.cut()


class Truncate(Reset):
    """End some connections of a node in the middle of a message."""

    def _harm(self, link: Link) -> None:
        link.truncate = self.cluster.network_rng


class Reorder(Reset):
    """End some connections of a node, and deliver their last bytes after those of newer ones."""

    def _harm(self, link: Link) -> None:
        link.hold()


class Stall(Reset):
    """Deliver nothing in one direction on some connections of a node."""

    lasts_s = (0.1, 2.5)

    def _harm(self, link: Link) -> None:
        link.stop(self.cluster.network_rng.choice(("up", "down")))


class Lag(Stall):
    """Delay some connections of a node by up to 300 ms."""

    def _harm(self, link: Link) -> None:
        link.delay_s = self.cluster.network_rng.choice((0.005, 0.05, 0.3))


class StoreOutage(Nemesis):
    """Let the object store fail for some seconds."""

    group = "store"
    lasts_s = (3.0, 10.0)
    harms = "object store"

    def begin(self) -> None:
        self.cluster.take_store()

    def end(self) -> None:
        self.cluster.give_store()


class LongOutage(StoreOutage):
    """Let the object store fail for a minute."""

    lasts_s = (60.0, 60.0)


class StoreErrors(StoreOutage):
    """Let some uploads to the object store fail."""

    lasts_s = (0.0, 0.0)

    def begin(self) -> None:
        for _ in range(10):
            self.cluster.refuse_uploads()
            time.sleep(0.1)
            self.cluster.accept_uploads()
            time.sleep(0.1)

    def end(self) -> None:
        pass


class KillWorker(Nemesis):
    """Kill a node's worker, which collects garbage. The node starts it again."""

    group = "workers"
    lasts_s = (1.0, 6.0)

    def begin(self) -> None:
        self.has_acted = self.cluster.signal_worker(self.node, signal.SIGKILL)

    def end(self) -> None:
        pass


class PauseWorker(KillWorker):
    """Suspend a node's worker in the middle of its work."""

    def begin(self) -> None:
        self.has_acted = self.cluster.signal_worker(self.node, signal.SIGSTOP)

    def end(self) -> None:
        self.cluster.signal_worker(self.node, signal.SIGCONT)


class KillClient(Nemesis):
    """Kill a client, and start another one."""

    group = "clients"
    lasts_s = (0.0, 4.0)
    harms = "client {}"

    def __init__(self, cluster: Cluster, node: int) -> None:
        super().__init__(cluster, node % len(cluster.clients.numbers) + 1)

    def begin(self) -> None:
        self.cluster.clients.kill(self.node)

    def end(self) -> None:
        self.cluster.clients.start(self.node)


class PauseClient(KillClient):
    """Suspend a client, sometimes until its session has ended."""

    lasts_s = (0.5, 14.0)

    def begin(self) -> None:
        self.cluster.clients.pause(self.node)

    def end(self) -> None:
        self.cluster.clients.resume(self.node)


class KillMount(Nemesis):
    """Kill the process of a mount, and mount again."""

    group = "mounts"
    lasts_s = (0.0, 4.0)
    harms = "mount {}"

    def __init__(self, cluster: Cluster, node: int) -> None:
        super().__init__(cluster, node % len(cluster.mounts) + 1)
        self.mount: Final = cluster.mounts[self.node - 1]

    def begin(self) -> None:
        self.mount.kill()

    def end(self) -> None:
        self.mount.start()


class RestartMount(KillMount):
    """Unmount a directory, and mount it again."""

    def begin(self) -> None:
        self.mount.stop()


class CrashMount(KillMount):
    """Kill only the serving process of a mount, so that a successor takes over."""

    lasts_s = (15.0, 15.0)  # A mount ends at its fifth crash within a minute.

    def begin(self) -> None:
        self.effect = self.mount.crash()

    def end(self) -> None:
        self.has_acted = bool(self.effect)


class ReloadMount(CrashMount):
    """Let a mount hand its open files and locks to a new process, as for an upgrade."""

    lasts_s = (0.0, 2.0)

    def begin(self) -> None:
        self.effect = self.mount.reload()


class PauseMount(KillMount):
    """Suspend the process of a mount."""

    lasts_s = (0.5, 6.0)

    def begin(self) -> None:
        self.mount.signal(signal.SIGSTOP)

    def end(self) -> None:
        self.mount.signal(signal.SIGCONT)


class FreezeMount(PauseMount):
    """Suspend the process of a mount for so long that others get its locks."""

    lasts_s = (31.0, 36.0)


NEMESES: Final[dict[str, type[Nemesis]]] = {
    "kill": Kill,
    "pause": Pause,
    "partition": Partition,
    "one-way": OneWay,
    "slow": SlowLink,
    "refuse": Refuse,
    "reset": Reset,
    "truncate": Truncate,
    "reorder": Reorder,
    "stall": Stall,
    "lag": Lag,
    "transfer": Transfer,
    "store-errors": StoreErrors,
    "store-outage": StoreOutage,
    "store-minute": LongOutage,
    "restart": RestartAll,
    "rolling": RollingRestart,
    "full-disk": FullDisk,
    "power": PowerCut,
    "damage": Damage,
    "members": ReplaceMember,
    "upgrade": Upgrade,
    "clock": JumpClocks,
    "worker-kill": KillWorker,
    "worker-pause": PauseWorker,
    "client-kill": KillClient,
    "client-pause": PauseClient,
    "mount-kill": KillMount,
    "mount-restart": RestartMount,
    "mount-pause": PauseMount,
    "mount-freeze": FreezeMount,
    "mount-crash": CrashMount,
    "mount-reload": ReloadMount,
}


def applying(workload: str) -> list[str]:
    """Return the nemeses that apply to a workload."""
    has_mounts = WORKLOADS[workload].mounts
    return [name for name, kind in NEMESES.items() if has_mounts or kind.group != "mounts"]


def matrix() -> list[dict[str, str]]:
    """Return runs of each workload: one with each group of nemeses, and one with all groups."""
    found = []
    for workload in WORKLOADS:
        groups: dict[str, list[str]] = {}
        for name in applying(workload):
            groups.setdefault(NEMESES[name].group, []).append(name)
        choices = (*map(",".join, groups.values()), "all")
        found += [{"workload": workload, "nemesis": nemesis} for nemesis in choices]
    return found


class Planned(NamedTuple):
    """A fault that will happen."""

    name: str
    node: int
    """The position among the members, from 1; 0: the leader at that time."""
    at_s: float
    lasts_s: float


def plan_all(names: Sequence[str], nodes: int, time_s: float, rng: random.Random) -> list[Planned]:
    """Draw the faults of a run as `plan` does, but at least one of each kind.

    Raises:
        ConfigError: there is too little time for that.
    """
    for _ in range(TRIES):
        planned = plan(names, nodes, time_s, rng)
        missing = set(names) - {one.name for one in planned}
        if not missing:
            return planned
    message = f"{time_s:g} seconds are too few for {', '.join(sorted(missing))}"
    raise ConfigError(message, hint=f"--time {time_for(names):g} suffices")


def time_for(names: Sequence[str]) -> float:
    """Return the seconds in which any plan has each of these faults."""
    return FIRST_S + max(
        sum(GAP_S[1] + NEMESES[name].lasts_s[1] for name in names if NEMESES[name].group == group)
        for group in {NEMESES[name].group for name in names}
    )


def plan(names: Sequence[str], nodes: int, time_s: float, rng: random.Random) -> list[Planned]:
    """Draw the faults of a run. All of them end before `time_s`, if the machine is fast enough."""
    planned: list[Planned] = []
    for group in sorted({NEMESES[name].group for name in names}):
        own = [name for name in names if NEMESES[name].group == group]
        deck = [name for name in own if NEMESES[name].is_first]
        own = [name for name in own if name not in deck]
        at_s = FIRST_S
        while deck or own:
            at_s += rng.uniform(*GAP_S)
            if not deck:  # No kind is left out for long.
                deck = rng.sample(own, len(own))
            name = deck.pop()
            lasts_s = rng.uniform(*NEMESES[name].lasts_s)
            if at_s + lasts_s > time_s:
                break
            own_nodes = "node" in NEMESES[name].harms
            node = rng.randint(0, nodes) if own_nodes else rng.randint(1, PROGRAMS)
            planned.append(Planned(name, node, round(at_s, 3), round(lasts_s, 3)))
            at_s += lasts_s
    return sorted(planned, key=lambda one: one.at_s)
