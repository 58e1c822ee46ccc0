"""The replica of one node: replication, state machine, RPC server and timers on one event loop.

It holds the lock of the data directory while it runs. Any failure that may affect promised data
ends the process at once with `EXIT_FATAL`; acknowledged data is on disk, and the next process
recovers it.
"""

from __future__ import annotations

import asyncio
import importlib.metadata
import logging
import os
import random
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from nokv.concurrency.tasks import cancel_and_wait
from nokv.errors import (
    ConfigError,
    DataDirectoryError,
    NokvError,
    NotLeader,
    NotReady,
    SessionExpired,
)
from nokv.host.paths import exists
from nokv.kv.errors import StoreBusy, StoreDamaged
from nokv.kv.lmdb_store import LmdbKV
from nokv.server.config import NodeConfig, reserve_warning
from nokv.server.datadir import (
    NEW_VOLUME_FILE,
    home,
    lock,
    log_path,
    read_identity,
    refusal,
    replication_identity,
    state_path,
)
from nokv.server.net.admin_auth import AdminAuth
from nokv.server.net.crowd import patience_ms
from nokv.server.net.handoff import HandoffReceiver, HandoffSender, Port, report
from nokv.server.net.keyring_exchange import complete_keyring
from nokv.server.net.own_node import OwnNode
from nokv.server.net.revoked_file import RevokedFile
from nokv.server.net.rpc import RpcServer
from nokv.server.net.token_auth import Tokens
from nokv.server.scan_process import ScanProcess
from nokv.server.shard.backups import BackupImages
from nokv.server.shard.credential_reads import read_confirmed, read_tokens
from nokv.server.shard.digests import Digests
from nokv.server.shard.error_mapping import naming_nodes
from nokv.server.shard.failures import find_cause
from nokv.server.shard.gc_requests import GcRequests
from nokv.server.shard.hosted_shards import Hosting
from nokv.server.shard.integrity import SCANNING, Integrity
from nokv.server.shard.leader_duties import TICK_MS, LeaderDuties
from nokv.server.shard.machine import MachinePort
from nokv.server.shard.membership import Membership, PeerNetwork, configured_members
from nokv.server.shard.service import NO_SPACE, Service, Space
from nokv.server.shard.session_expiry import SessionAges
from nokv.server.shard.watches.streams import Watches
from nokv.server.tls import CurrentTls, NodeTls
from nokv.state.effects import DirectoryLeft
from nokv.state.machine import StateMachine
from nokv.types.commands import InitVolume
from nokv.types.formats import MAJORITY_FORMAT, STATE_FORMAT
from nokv.types.locks import LockOutcome
from nokv.types.shards import NODE_MAX, node_of
from nokv.wire.address import format_address, parse_address
from nokv.wire.rpc import RENEWAL_WAIT_S, SIGNER
from nokv_replication import (
    Condition,
    ConfigurationError,
    Group,
    GroupConfig,
    ReadOutcome,
    Role,
    Status,
)
from nokv_replication.driver import EXIT_FATAL, Driver, SystemClock
from nokv_replication.ports import Clock
from nokv_replication.storage.disk import OsDisk

log = logging.getLogger("nokv.shard")

HOUSEKEEPING_S: Final = RENEWAL_WAIT_S
"""How often free space, freshness and stale LMDB readers are checked, and renewals answered."""

LOCK_WAIT_S: Final = 10.0
"""How long a further shard waits for the end of an earlier process."""

HAND_OVER_S: Final = 1.0
"""How long a stopping leader waits for another node to start leading."""

_READER_CHECK_ROUNDS: Final = 30
_EXPIRY_ROUNDS: Final = 86_400
"""A certificate about to expire causes a warning at the start and then once a day."""
_MS: Final = 1_000_000


def group_config(config: NodeConfig, node: int, shard: int) -> GroupConfig:
    """Convert a node's settings for the replication of a shard."""
    timing = config.timing
    made = GroupConfig(
        heartbeat_ns=timing.heartbeat_ms * _MS,
        election_min_ns=timing.election_min_ms * _MS,
        election_max_ns=timing.election_max_ms * _MS,
        commit_interval_ns=timing.commit_interval_ms * _MS,
        segment_bytes=config.log.segment_bytes,
        log_keep_bytes=config.log.keep_bytes,
        image_bytes_per_second=config.images.bytes_per_second,
        image_log_bytes=config.images.log_bytes,
        comparing_format=MAJORITY_FORMAT,
        alerts_only=config.damage.alerts_only,
    )
    if not shard:
        return made
    return replace(
        made,
        add_advice=f"repeat `nokv member add {node} --shard {shard}` if it was interrupted",
        removed_advice=f"Repeat `nokv member remove {node} --shard {shard}` if it was interrupted",
    )


class Shard:
    """One replica with its collaborators, on the running event loop."""

    metrics: Callable[[], bytes] | None = None
    """Returns the metrics of a further shard's process, which that of shard 0 shows."""

    _is_expired = False
    """Whether the node's certificate has expired."""
    _retiring: asyncio.Task[bool] | None = None
    """The hand-over after that. There is only one, because all certificates may have expired."""
    _leaving: asyncio.Task[None] | None = None
    _fetching: asyncio.Task[None] | None = None
    """Gets the admin secrets that the node has missed."""

    def __init__(
        self,
        config: NodeConfig,
        channel_end: socket.socket | None,
        *,
        shard: int = 0,
        on_hosted: Callable[[], None] = lambda: None,
        start_signer: Callable[[], None] = lambda: None,
        is_lost: bool = False,
        start_scan: Callable[[Path], ScanProcess] = ScanProcess,
        clock: Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Open the data directory. Raises DataDirectoryError, ConfigError, StoreFailed, Fatal.

        `on_hosted` is called when the supervisor must start or stop another shard's process, and
        `start_signer` when it must start the signer. With `is_lost`, the state is not opened.
        """
        data_dir = Path(config.data_dir)
        self.config: Final = config
        self.number: Final = shard
        self.home: Final = home(data_dir, shard)
        self.identity: Final = read_identity(self.home)
        self._lock_fd = lock(self.home, LOCK_WAIT_S if shard else 0.0)
        self._handoff: HandoffReceiver | None = None
        self._loop = asyncio.get_running_loop()
        self._channel_end = channel_end
        self._clock: Final = clock or SystemClock()
        self._rng = rng or random.Random()
        configured, overriding = configured_members(self.identity, config)
        node = node_of(self.identity.node)
        self._current_tls = CurrentTls(config.tls, self.identity.cluster.cluster, node)
        self.integrity: Final = Integrity(config, shard, self._clock, start_scan)
        self.kv: Final = self._open_store(is_lost=is_lost)
        self.port: Final = MachinePort(StateMachine(self.kv, self._keep_alive), self.kv)
        self._disk = OsDisk(log_path(data_dir, shard))
        peers = {node: member.peer for node, member in configured.items()}
        # A node that joins later contacts the initial members first.
        founders = {member.node: peers[member.node] for member in self.identity.cluster.members}
        try:
            self.network: Final = PeerNetwork(
                self.identity.node,
                "" if shard else config.peer.listen,
                {node: peers[node] for node in overriding} | founders,
                self._rng,
                tls=None if self.tls is None else self.tls.peers(shard),
            )
            self.network.overriding = {node: peers[node] for node in overriding}
            self.group: Final = Group(
                identity=replication_identity(self.identity, shard),
                addresses=founders,
                config=group_config(config, node_of(self.identity.node), shard),
                machine=self.port,
                disk=self._disk,
                network=self.network,
                clock=self._clock,
                rng=self._rng,
                machine_format=STATE_FORMAT,
                needed_machine_format=lambda: self.port.machine.format,
                on_role_change=self._role_changed,
                free_bytes=lambda: self.free_bytes,
                condition=self.integrity.condition | (Condition.LOST if is_lost else 0),
                on_outvoted=self.integrity.outvoted,
            )
        except ConfigurationError as error:
            raise ConfigError(str(error)) from error
        self.membership: Final = Membership(
            self.group,
            self.identity.node,
            configured,
            overriding,
            tls=self.tls is not None,
            new_numbers=range(1, 1 << 63 if shard else NODE_MAX + 1),
        )
        self._watch_state()
        self.free_bytes = self._disk.free_bytes()
        """Bytes free for state and log: file system, free LMDB pages and log that may be dropped.
        """
        self.role = Role.FOLLOWER
        self.stopping = False
        self._own_node = OwnNode(config, self.identity, self._client_tls, "nokv shard")
        self.tokens: Final = self._make_tokens()
        self.admins: Final = self._make_admins()
        self._use_keyring()
        self.service: Final = self._make_service()
        self.driver: Final = Driver(
            self.group, self.network, find_cause=partial(find_cause, config, shard)
        )
        self.rpc: Final = self._make_rpc()
        self.service.not_ready = self.not_ready
        if not shard:
            self._open_handoff_sender(data_dir, start_signer)
        self.hosting: Final = (
            None
            if shard
            else Hosting(
                config,
                self.identity,
                self.port,
                self._rng,
                self.now_s,
                self._has_caught_up,
                on_hosted,
            )
        )
        """The other shards of this node; None in their processes."""
        self._taking: set[asyncio.Task[None]] = set()
        self._rounds = 0
        self._timers: list[asyncio.TimerHandle] = []

    def _open_store(self, *, is_lost: bool) -> LmdbKV:
        data_dir = Path(self.config.data_dir)
        try:
            kv = LmdbKV(state_path(data_dir, self.number), is_lost=is_lost)
        except StoreBusy as error:
            raise DataDirectoryError(f"{data_dir} is in use: {error}").passing() from error
        if not self.config.damage.alerts_only:
            kv.check_head()
        return kv

    def _watch_state(self) -> None:
        """Connect the checks of the state. Raises StoreDamaged if nobody can replace a lost one."""
        integrity, reserve_bytes = self.integrity, self.config.disk.reserve_bytes
        if Condition.LOST in self.group.condition:
            known = {one.node for one in self.group.members if one.voter}
            if (known or {one.node for one in self.identity.cluster.members}) == {
                self.identity.node
            }:
                raise StoreDamaged(integrity.damage)
        integrity.watch(self.group, self.port)
        self.port.on_damage = integrity.found_in_image
        self.port.keeps_old = lambda: (
            bool(integrity.damage) and self._disk.free_bytes() >= 2 * reserve_bytes
        )

    def _open_handoff_sender(self, data_dir: Path, start_signer: Callable[[], None]) -> None:
        """Pass connections on to the node's other processes."""
        cluster = self.identity.cluster.cluster
        sender = HandoffSender(
            data_dir, cluster, tls=self.tls is not None, start_signer=start_signer
        )
        sender.password_bytes = len(self.network.password)
        self.network.pass_on = sender.pass_peer_on

        def pass_on(shard: int, fd: int, first: bytes) -> bool:
            self.service.clients.has_signer |= shard == SIGNER
            return sender.pass_client_on(shard, fd, first)

        self.rpc.pass_on = pass_on
        self.rpc.refusal = partial(refusal, data_dir)

    def _client_tls(self) -> ssl.SSLContext | None:
        return self.tls and self.tls.client

    def _make_tokens(self) -> Tokens:
        ask = self._own_node.tokens if self.number else partial(read_tokens, self.group, self.port)
        return Tokens(ask, self.now_s, self.config.auth.clients_max)

    def _make_admins(self) -> AdminAuth:
        here = partial(read_confirmed, self.group, self.port.machine.admin_secrets)
        ask = self._own_node.admin_secrets if self.number else here
        data_dir, has_tls = Path(self.config.data_dir), self.tls is not None
        admins = AdminAuth(data_dir, self.identity, ask, is_writer=not self.number, has_tls=has_tls)
        admins.on_change = self._use_keyring
        admins.is_behind = lambda: self.port.volume is not None and not self._has_caught_up()
        return admins

    def _has_caught_up(self) -> bool:
        """Return whether a leader has confirmed the state since the process started."""
        return self.service.freshness.age_ms() < float("inf")

    def _use_keyring(self) -> None:
        """Set the password of peers that have no TLS, and fetch the secrets that are missing."""
        keyring = self.admins.keyring
        if self.config.auth.required and self.tls is None:
            self.network.set_password(keyring.peer_password, keyring.is_peer_password)
        if (
            self.number
            or keyring.is_complete
            or not (self._fetching is None or self._fetching.done())
        ):
            return

        def others() -> list[str]:
            return [at for n, at in self.membership.addresses().items() if n != self.identity.node]

        cluster = self.identity.cluster.cluster
        fetching = complete_keyring(self.admins, cluster, others, self._client_tls)
        self._fetching = self._loop.create_task(fetching)

    def _make_rpc(self) -> RpcServer:
        config, shard = self.config, self.number
        server = RpcServer(
            config.rpc, self.service, self.tls, self.now_s, shard, self.tokens, self.admins
        )
        server.shares = self.port.shares = self.watches.shares = self.service.shares
        server.clients = self.service.clients
        self._revoked = RevokedFile(Path(config.data_dir), server.clients)
        self._follow_credentials()
        server.requires_auth = config.auth.required
        return server

    def _follow_credentials(self) -> None:
        if not self.number:
            self._revoked.follow(self.port.machine.revocations)
            if (record := self.port.machine.admin_secrets()).step > self.admins.keyring.record.step:
                self.admins.learn(record)

    def _make_service(self) -> Service:
        machine = self.port.machine
        ages = SessionAges(machine.live_sessions())
        self.digests = Digests(self.port, self._channel_end, self.now_s)
        self.digests.on_damage = self.integrity.found
        self.backups = BackupImages(self.port.open_image, node_of(self.identity.node), self.now_s)
        self.watches = Watches(
            machine, lambda: self.port.between_entries, limits_of=self.tokens.limits_of
        )
        self.watches.on_damage = self.integrity.found_in_read
        self.duties = LeaderDuties(
            machine=machine,
            ages=ages,
            propose=self.group.propose,
            cluster_ns=self.group.cluster_ns,
            config=self.config.sessions,
            init_volume=self._init_volume,
            common_format=self.membership.common_format,
            disks_full=lambda: self.space.exhausted,
            disks_low=lambda: self.space.low,
            is_new=exists(self.home / NEW_VOLUME_FILE),
            has_worker=self.config.worker.enabled,
            kms_key="" if self.number else self.identity.cluster.kms_key or "",
        )
        self.ages = ages
        self.space = Space(self.config.disk.reserve_bytes)
        self.port.effects = self
        service = Service(
            group=self.group,
            port=self.port,
            identity=self.identity,
            admins=self.admins,
            membership=self.membership,
            duties=self.duties,
            ages=ages,
            digests=self.digests,
            space=self.space,
            backups=self.backups,
            watches=self.watches,
            gc=GcRequests(self.config.worker.grace_ms * 1_000_000, self.now_s),
            integrity=self.integrity,
            shard=self.number,
            limits_of=self.tokens.limits_of,
            build=build_version(),
            now_s=self.now_s,
            wall_ns=self._clock.wall_ns,
        )
        service.leader_node = self.leader
        return service

    def _init_volume(self) -> InitVolume:
        cluster = self.identity.cluster
        # Session ids are epoch * 2**32 + counter and must stay below 2**63.
        epoch = self._rng.randrange(1, 1 << 31)
        owner = cluster.root_uid, cluster.root_gid
        return InitVolume(cluster.volume, epoch, 0o755, *owner, self.number)

    def now_s(self) -> float:
        """Return the time of the node's monotonic clock."""
        return self._clock.monotonic_ns() / 1e9

    # ------------------------------------------------------------ life

    async def start(self) -> str:
        """Listen for peers and clients, start replication, and return the RPC server's address.

        Raises OSError if an address is taken.
        """
        await self.driver.start()
        self._revoked.watch()
        self.admins.watch()
        address = self.config.rpc.listen
        if self.number:
            self._open_handoff_receiver()
        else:
            address = format_address(*await self.rpc.start(*parse_address(address)))
        if self._channel_end is not None:
            self._loop.add_reader(self._channel_end.fileno(), self._channel_readable)
        self._loop.call_soon(self._tick)
        self._loop.call_soon(self._keep_house)
        if reserve_warning(self.config):
            log.warning("%s", reserve_warning(self.config))
        return address

    # ------------------------------------------------------------ other shards of this node

    def _open_handoff_receiver(self) -> None:
        on_report = None if self.hosting is None else self.hosting.on_report
        self._handoff = HandoffReceiver(self.home, self._take, on_report)
        self._handoff.open()

    def _take(self, port: Port, sock: socket.socket, first: bytes) -> None:
        """Use a connection that shard 0's process passed on."""
        taking = (
            self.rpc.adopt(sock, first) if port == Port.RPC else self.network.adopt(sock, first)
        )
        task = self._loop.create_task(taking)
        self._taking.add(task)
        task.add_done_callback(self._taking.discard)

    def _report(self, metrics: bytes = b"") -> None:
        # The node need not wait for a part that the group has not added yet, or has removed.
        counts = self.group.members and not self.group.status().removed
        report(Path(self.config.data_dir), self.number, self.not_ready() if counts else "", metrics)

    def _has_room(self) -> bool:
        """Return whether the disk has enough free space to store further entries."""
        return self.free_bytes >= self.config.disk.reserve_bytes // 2

    @property
    def tls(self) -> NodeTls | None:
        """The TLS settings for new connections; None without TLS."""
        return self._current_tls.tls

    def not_ready(self) -> str:
        """Return the reason why clients should not use this node; empty if they may."""
        if self.stopping:
            return "stopping"
        if self._is_expired:
            return "its TLS certificate has expired: replace its files"
        if doubt := self.integrity.not_ready():
            return doubt
        if self.integrity.is_starting and self.service.another_serves():
            return SCANNING
        if self.service.gc.gone:
            return self.service.gc.gone
        if silence := self.service.silence():
            return silence
        if not self.admins.keyring.has_current:
            return "it has not got the new admin secret from another node yet"
        problem = naming_nodes(self.group.status().problem)
        age_ms = self.service.freshness.age_ms()
        if age_ms <= self.config.http.ready_lag_ms and self.port.volume is not None:
            return ""
        if not self._has_room():
            return "; ".join(filter(None, (NO_SPACE, problem)))
        if age_ms == float("inf"):
            return problem or "starting: no leader has confirmed this node's state yet"
        if self.port.volume is None:
            return "no volume yet"
        return problem or f"lagging: the state was last known to be current {age_ms:.0f} ms ago"

    async def drain(self) -> None:
        """Hand leadership over, then finish the open requests and accept no new ones."""
        self.stopping = True
        log.info("node stops")
        self.service.lock_waits.fail_all(NotReady("this node is stopping"))
        self.service.recalls.step_down()
        if self.role == Role.LEADER:
            await self.membership.hand_over(HAND_OVER_S)
        self.watches.close()
        self.service.is_closing = True
        if self.config.worker.enabled and not self.service.gc.gone:
            await self.service.streaming.finish()
        self.service.streaming.wake()
        self._announce()
        self.service.confirm_waiting()
        await self.rpc.stop(self.config.timing.stop_ms / 1000)

    async def close(self) -> None:
        """Commit the state and close the data directory."""
        self._revoked.close()
        self.integrity.close()
        await self.admins.close()
        self.admins.on_change = lambda: None
        await cancel_and_wait(*filter(None, (self._fetching, self._leaving)))
        for timer in self._timers:
            timer.cancel()
        if self._handoff is not None:
            self._handoff.close()
        if self._channel_end is not None:
            self._loop.remove_reader(self._channel_end.fileno())
        self.port.hold_until = None
        self.backups.close_all()
        self.service.streaming.images.close_all()
        await self._own_node.close()
        await self.driver.close()
        self.kv.close()
        os.close(self._lock_fd)

    # ------------------------------------------------------------ leadership

    def leader(self) -> int | None:
        """Return the node that leads, as far as this node knows."""
        return self.identity.node if self.role == Role.LEADER else self.group.status().leader

    def _role_changed(self, role: Role, term: int, reason: str) -> None:
        """Log the change and stop the leader's work.

        A new leader starts it after a confirmed read.
        """
        was, self.role = self.role, role
        fields = {"role": role.name.lower(), "term": term, "was": was.name.lower()}
        log.info("role changes: %s", reason, extra={"fields": fields})
        self._stop_leading()
        if role == Role.LEADER:
            self._loop.call_soon(self._confirm_leadership, term)

    def _stop_leading(self) -> None:
        if self.duties.active:
            self.duties.step_down()
        self.service.streaming.step_down()
        self.service.recalls.step_down()
        self.service.lock_waits.fail_all(NotLeader("the leader is changing"))

    def _confirm_leadership(self, term: int) -> None:
        def confirmed(outcome: ReadOutcome) -> None:
            if isinstance(outcome, int) and self.role == Role.LEADER and not self.duties.active:
                log.debug("leader starts its duties", extra={"fields": {"term": term}})
                self.duties.start_leading()
                self.service.recalls.start_leading()
                self.service.name_leases.distrust()
                self.service.streaming.start_leading()

        if self.role == Role.LEADER and not self.stopping:
            self.group.read_index(confirmed)

    # ------------------------------------------------------------ effects of entries

    def session_live(self, session: int, ttl_ns: int) -> None:
        """Start counting the session's time to live."""
        self.ages.opened(session, ttl_ns, self.group.cluster_ns())

    def session_dead(self, session: int) -> None:
        """Forget the session and fail its open request for lock waits."""
        self.ages.ended(session)
        self.service.lock_waits.fail(session, SessionExpired(f"session {session:016x} has ended"))

    def lock_wait_over(self, session: int, ticket: int, granted: bool) -> None:  # noqa: FBT001
        """Notify the client that waits for this lock."""
        outcome = LockOutcome(ticket, granted)
        self.service.lock_waits.over(session, outcome, self.port.machine.version)

    def way_changed(self, session: int, seq: int) -> None:
        """Let the answer to this command wait."""
        self.service.way_changes.note(session, seq)

    def client_evicted(self, client: str) -> None:
        """End the connections of a client."""
        self.service.clients.evict(client)

    def directory_left(self, left: DirectoryLeft) -> None:
        """Let the answer to this command wait for the leases of the names."""
        self.service.name_leases.note(left)

    def checkpoint(self, number: int, applied_index: int, version: int) -> None:
        """Notify the worker, so that it digests this checkpoint."""
        self.digests.reached(number, applied_index, version)

    def backup(self, backup: int, node: int) -> None:
        """Open an image of the state, if this node was chosen to serve the backup."""

        def commit() -> None:
            self.port.hold_until = None
            self.port.commit()

        self.backups.reached(backup, node, commit)

    def state_replaced(self) -> None:
        """Drop everything derived from the old state after an image was installed."""
        machine = self.port.machine
        self.integrity.state_replaced()
        self.ages.reload(machine.live_sessions())
        self.service.lock_waits.fail_all(NotReady("this node installed a state image"))
        self.service.way_changes.restart()
        self.backups.close_all()
        self.service.streaming.images.close_all()
        self.digests.state_replaced()
        self._follow_credentials()
        self.watches.state_replaced()
        self._loop.call_soon(self.service.read_turns.resume)
        position = machine.applied()
        fields = {"index": position.index, "term": position.term, "version": machine.version}
        log.info("a state image is installed", extra={"fields": fields})

    def applied(self) -> None:
        """Wake watches, holders of recalled directories and waiting reads after each entry."""
        self._follow_credentials()
        self.watches.applied()
        self.service.streaming.applied()
        self.service.recalls.applied()
        self.service.shares.read_now()
        self.service.read_turns.resume()

    # ------------------------------------------------------------ timers

    def _keep_alive(self) -> None:
        self.group.keep_alive()

    def _later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._timers = [timer for timer in self._timers if timer.when() > self._loop.time()]
        self._timers.append(self._loop.call_later(delay_s, callback))

    def _tick(self) -> None:
        if self.stopping:
            return
        self._later(TICK_MS / 1000, self._tick)
        self.integrity.tick(has_room=self.free_bytes >= self.config.disk.reserve_bytes)
        if self.group.is_quarantined:
            self._rest()
            return
        if self.role == Role.LEADER and not self.duties.active:
            self._confirm_leadership(self.group.status().term)
        self._announce()
        self.digests.tick()
        self.backups.tick()
        self.service.streaming.tick()
        self.service.lock_waits.tick(self.port.machine.version, self.now_s())
        if self.watches.count:
            self.watches.tick(self._loop.time(), self.service.not_ready())
        if self.port.between_entries:
            self.duties.tick()
            self.service.recalls.tick()
            self.service.proposals.tick()
        machine = self.port.machine
        # Bodies in their grace period, sessions and tombstones expire by cluster time.
        graced = machine.counters.drops > 0 or machine.counters.sessions > 0
        waiting = self.duties.waits_for_time or graced or machine.has_backups()
        self.group.set_waiting(self.duties.active and waiting and not self.space.exhausted)

    def _rest(self) -> None:
        """End all work on the state, which a quarantined node must not even read."""
        if self.duties.active:
            self._stop_leading()
        self.watches.end_all(NotReady("this node's state is damaged"))
        self.backups.close_all()
        self.service.streaming.tick()

    def _announce(self) -> None:
        served = len(self.rpc.connections) - len(self.rpc.strangers)
        self.service.patience_ms = patience_ms(served, self.service.patience_ms)
        if (news := self.service.news()) is not None:
            self.rpc.announce(news)

    def _keep_house(self) -> None:
        """Measure free space, confirm freshness and release stale LMDB readers."""
        if self.stopping:
            return
        self._later(HOUSEKEEPING_S, self._keep_house)
        if self.hosting is None:
            self._report(b"" if self.metrics is None else self.metrics())
        elif self.port.machine.counters.newest_shard:
            if self._handoff is None:
                self._open_handoff_receiver()
            if not self.group.condition:
                self.hosting.keep()
        status = self.group.status()
        self._measure_space(status)
        self.service.count_commands()
        asked_s = self.now_s()

        def confirmed(outcome: ReadOutcome) -> None:
            if isinstance(outcome, int):
                self.service.freshness.confirmed(asked_s)
                if self.hosting is None:
                    self._report()

        self.group.read_index(confirmed)
        self.service.confirm_waiting()
        self._keep_tls(status)
        if self.number and status.leads and (self._leaving is None or self._leaving.done()):
            self._leaving = self._loop.create_task(self._hand_over_if_removed())
        self._rounds += 1
        if not self._rounds % _READER_CHECK_ROUNDS:
            self.kv.reader_check()

    async def _hand_over_if_removed(self) -> None:
        """Step down if the node lacks shard 0, without which it can admit no client."""
        with suppress(NokvError):
            if await self._own_node.lacks_first_shard():
                await self.membership.hand_over(HAND_OVER_S)

    def _keep_tls(self, status: Status) -> None:
        """Use renewed files for new connections, and step down if the certificate has expired."""
        is_renewed = self._current_tls.reload()
        if (tls := self.tls) is None:
            return
        if is_renewed:
            self.network.tls = tls.peers(self.number)
            self.rpc.use_tls(tls)
        if not self._rounds % _EXPIRY_ROUNDS and tls.warning():
            log.warning("%s", tls.warning())
        self._is_expired = tls.is_expired()
        if not self._is_expired and self._retiring is not None and self._retiring.done():
            self._retiring = None
        if self._is_expired and status.leads and self._retiring is None:
            self._retiring = self._loop.create_task(self.membership.hand_over(HAND_OVER_S))

    def _measure_space(self, status: Status) -> None:
        try:
            disk_bytes = self._disk.free_bytes()
        except OSError as error:
            self.fail(error)
            return
        self.free_bytes = self.space.free_bytes(
            disk_bytes + status.droppable_bytes, self.kv.free_bytes()
        )
        # A peer without an acknowledged entry has not reported its free space yet.
        voters = self.membership.voters()
        of_voters = [p.free_bytes for p in status.peers if p.match_index and p.node in voters]
        # Log retained for followers counts as free, so drop it when space runs short.
        self.group.set_keeping_log(disk_bytes >= self.config.disk.reserve_bytes)
        # If only this follower is short of space, it stops storing; the quorum continues without
        # it.
        self.group.set_accepting(self._has_room())
        was_low = self.space.low
        self.space.judge(self.free_bytes, of_voters, len(voters))
        if self.space.low != was_low:
            fields = {"free_bytes": self.free_bytes, "low": self.space.low}
            log.warning("disk space is %s", "low" if self.space.low else "sufficient again",
                        extra={"fields": fields})  # fmt: skip
        if status.leads and self.free_bytes < self.space.reserve_bytes:
            self.membership.hand_over_for_space(status, self.space.reserve_bytes)

    def _channel_readable(self) -> None:
        assert self._channel_end is not None
        try:
            self.digests.readable()
        except (EOFError, OSError, msgspec.DecodeError) as error:
            log.warning("the channel to the worker ended: %r", error)
            self._loop.remove_reader(self._channel_end.fileno())

    # ------------------------------------------------------------ failure

    def fail(self, error: BaseException) -> None:
        """End the process, because its memory can no longer be trusted."""
        error = find_cause(self.config, self.number, error)
        log.critical("the shard process stops: %s", error, exc_info=error)
        _exit_at_once(EXIT_FATAL)


def build_version() -> str:
    """Return the installed version of NoKV."""
    try:
        return importlib.metadata.version("nokv")
    except importlib.metadata.PackageNotFoundError:
        return "0+unknown"


def _exit_at_once(code: int) -> None:
    for handler in logging.getLogger().handlers:
        handler.flush()
    os._exit(code)
