"""Handles client requests: commands, reads, sessions, watches, backups, digests, status."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

import msgspec

from nokv.errors import (
    BackupGone,
    BadRequest,
    Forbidden,
    ForeignVolume,
    Internal,
    InvalidArgument,
    NokvError,
    NoSpace,
    NotLeader,
    NotReady,
    NotSupported,
    Overloaded,
    SessionExpired,
    TooLarge,
    UnknownSession,
    WrongCluster,
)
from nokv.kv.errors import RecordDamaged, StoreFailed
from nokv.server.datadir import NodeFile
from nokv.server.net.admin_auth import AdminAuth
from nokv.server.net.clients import Clients
from nokv.server.net.fair_share import Share, Shares
from nokv.server.net.keyring_exchange import answer_fetch, is_member
from nokv.server.net.rpc import Call
from nokv.server.net.token_auth import DEFAULT_LIMITS, LimitsOf
from nokv.server.net.turns import Turns
from nokv.server.shard.access import allowed, public_status
from nokv.server.shard.backups import BackupImages
from nokv.server.shard.delegation_recalls import Recalls
from nokv.server.shard.digests import Digests
from nokv.server.shard.error_mapping import naming_nodes, read_error
from nokv.server.shard.gc_requests import GcRequests
from nokv.server.shard.integrity import SCANNING, Integrity
from nokv.server.shard.leader_duties import LeaderDuties
from nokv.server.shard.lock_waits import LockWaits
from nokv.server.shard.machine import MachinePort
from nokv.server.shard.membership import Change, Membership, for_operators
from nokv.server.shard.name_leases import NameLeases
from nokv.server.shard.proposals import Client, Proposals
from nokv.server.shard.read_tickets import with_tickets
from nokv.server.shard.route_changes import WayChanges
from nokv.server.shard.session_expiry import SessionAges
from nokv.server.shard.streaming import Streaming
from nokv.server.shard.watches.streams import Watches
from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange
from nokv.types.certificates import (
    RevokeCertificate,
)
from nokv.types.commands import (
    INTERNAL_OPS,
    OPERATOR_OPS,
    Command,
    ExpireSession,
    RaiseFormat,
    is_shrinking,
)
from nokv.types.formats import READER_FORMAT, STATE_FORMAT, needed_format
from nokv.types.limits import BATCH_MAX, LEASES_MAX, UINT63_MAX
from nokv.types.locks import LocksWaited, WaitLocks
from nokv.types.reads import Lookup, VolumeReply
from nokv.types.shards import node_of, shard_of
from nokv.types.streams import CLOCKS_APART_NS, AfterCopy, SetStreaming
from nokv.types.values import Caller, Marks
from nokv.wire.clients import ListClients
from nokv.wire.codec import decode_command
from nokv.wire.keyring import FetchKeyring
from nokv.wire.rpc import (
    PROTOCOL,
    RENEWAL_WAIT_S,
    CloseBackup,
    Consistency,
    GetStream,
    Hello,
    HelloReply,
    MakeDigest,
    NodeAddress,
    OpenBackup,
    OpenImage,
    OpenWatch,
    PollRecalls,
    Pong,
    Propose,
    Query,
    QueryReply,
    ReadBackup,
    ReadLog,
    Renew,
    RenewReply,
    ReportGc,
    ReportStore,
    ReportStream,
    RequestBody,
    ResultsReply,
    Role,
    RunGc,
    SignerRequest,
    Status,
    StatusReply,
    StreamUpkeep,
    TransferLeadership,
    TrustState,
)
from nokv.wire.rpc import PeerStatus as WirePeerStatus
from nokv_replication import Group, ReadOutcome, ReplicationError, Tie

log = logging.getLogger("nokv.service")

R = TypeVar("R")
_Confirmed = Query | Renew | OpenWatch | PollRecalls | GetStream | OpenImage
"""Requests that wait for a ReadIndex."""

NO_SPACE: Final = "no space: it stores nothing while less than half of its reserve is free"
"""Begins the reason why a node with a full disk is not ready."""

STATUS_S: Final = 0.05
"""The greatest age of a reused status."""

RENEWALS_TOGETHER: Final = 32
"""With more sessions than this, up to so many renewals wait for each other."""

QUEUED_S_MIN: Final = 2.0
QUEUED_SHARE: Final = 0.4
"""A request is refused after it has waited so long for its turn, and this share of its time.
Otherwise a long queue would deliver only answers that come too late."""

AGENT_CHARACTERS_MAX: Final = 255
_NOTHING_OVER: Final = LocksWaited(())


def _later(delay_s: float, then: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(delay_s, then)


def _is_switch(commands: tuple[bytes, ...]) -> bool:
    """Return whether a batch only sets the switch, which can end a refusal of writes."""
    return all(isinstance(decode_command(one).op, SetStreaming) for one in commands)


class Space:
    """Whether the members' disks have room, as judged by the leader."""

    def __init__(self, reserve_bytes: int) -> None:
        self.reserve_bytes: Final = reserve_bytes
        self.low = False
        """Commands that grow the state are refused."""
        self.exhausted = False
        """Free space is below half of the reserve: every command is refused."""

    def free_bytes(self, disk_bytes: int, unused_page_bytes: int) -> int:
        """Return a node's free space. Unused pages of the state count only if the log has room."""
        has_room = disk_bytes >= self.reserve_bytes // 2
        return disk_bytes + unused_page_bytes if has_room else disk_bytes

    def judge(self, own_free_bytes: int, peers_free_bytes: list[int], members: int) -> None:
        """Update the judgement. `peers_free_bytes` has one value for each peer that reported it."""
        self.low = self._short(own_free_bytes, peers_free_bytes, members, self.reserve_bytes)
        self.exhausted = self._short(
            own_free_bytes, peers_free_bytes, members, self.reserve_bytes // 2
        )

    @staticmethod
    def _short(own: int, peers: list[int], members: int, reserve: int) -> bool:
        short = sum(free < reserve for free in peers)
        quorum = members // 2 + 1
        return own < reserve or members - short < quorum


class Freshness:
    """Tracks when this node's state was last confirmed to be current."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._known_s: float | None = None

    def confirmed(self, asked_s: float) -> None:
        """Record a successful ReadIndex that was requested at `asked_s`."""
        self._known_s = asked_s if self._known_s is None else max(asked_s, self._known_s)

    def age_ms(self) -> float:
        """Return the maximum age of this node's state; infinite before the first confirmation."""
        return float("inf") if self._known_s is None else (self._now_s() - self._known_s) * 1000


class Service:
    """The `Handler` of a shard's RPC port."""

    _status: tuple[object, StatusReply] | None = None
    """The last answer of `_recent_status`, with its key."""
    _store_problem = ""
    """Why this node's worker cannot use the object store, or empty."""

    def __init__(
        self,
        *,
        group: Group,
        port: MachinePort,
        identity: NodeFile,
        admins: AdminAuth,
        membership: Membership,
        duties: LeaderDuties,
        ages: SessionAges,
        digests: Digests,
        space: Space,
        backups: BackupImages,
        watches: Watches,
        gc: GcRequests,
        integrity: Integrity,
        build: str,
        now_s: Callable[[], float],
        wall_ns: Callable[[], int],
        shard: int = 0,
        limits_of: LimitsOf = lambda _: DEFAULT_LIMITS,
    ) -> None:
        self._shard = shard
        self._admins = admins
        self._group = group
        self._port = port
        self._machine = port.machine
        self._identity = identity
        self._membership = membership
        self._duties = duties
        self._ages = ages
        self._digests = digests
        self._space = space
        self.backups: Final = backups
        self.streaming: Final = Streaming(group, port, shard, now_s)
        self._watches = watches
        self.gc: Final = gc
        self._integrity = integrity
        self._build = build
        self._now_s = now_s
        self._wall_ns = wall_ns
        self.freshness = Freshness(now_s)
        self.recalls: Final = Recalls(port.machine, duties.end_recalls, now_s, limits_of)
        self.proposals: Final = Proposals(
            port.machine,
            self.recalls,
            group.propose,
            now_s,
            self.leader_address,
            self._wait_s,
            limits_of,
            watches.has_root,
        )
        self.shares: Final = Shares(now_s, _later, lambda: port.between_entries, limits_of)
        self.clients: Final = Clients(now_s, port.machine.is_evicted)
        self.lock_waits: Final = LockWaits()
        self.way_changes: Final = WayChanges(port.machine, now_s)
        self.name_leases: Final = NameLeases(port.machine, now_s)
        self._commands_per_s = 0
        self._counted = 0.0, 0
        """Time and version at which commands were last counted."""
        self.leader_node: Callable[[], int | None] = lambda: None
        """Returns the node that leads, as far as this node knows."""
        self.not_ready: Callable[[], str] = lambda: ""
        """Returns why clients should not use this node; empty if they may."""
        self._reads: list[tuple[Call, _Confirmed]] = []
        """Reads that arrived since the last ReadIndex and will share the next one."""
        self._renewals: list[tuple[Call, _Confirmed]] = []
        """Those that wait for other requests to share a ReadIndex with."""
        self.read_turns: Final = Turns(now_s, lambda: port.between_entries)
        """The confirmed reads of clients without a token."""
        self._told: object = None
        self.patience_ms = 0
        self._checkpoint_calls: list[Call] = []
        """Requests at the leader that wait for the checkpoint in flight."""
        self.is_closing = False
        """Whether commands are refused, so that the last ones can be shipped."""
        self.commands_total = 0
        self.reads_total = 0
        self.renewals_total = 0
        self.no_space_total = 0

    # ------------------------------------------------------------ hello

    def hello(self, hello: Hello) -> HelloReply:
        """Check that the client means this cluster."""
        cluster = self._identity.cluster
        if hello.protocol != PROTOCOL:
            message = f"protocol {hello.protocol}; this node speaks {PROTOCOL}"
            raise WrongCluster(message, hint="upgrade the older side")
        if hello.cluster and hello.cluster != cluster.cluster:
            raise WrongCluster(f"this is cluster {cluster.cluster}, not {hello.cluster[:64]!r}")
        if hello.volume and hello.volume != cluster.volume.volume:
            raise WrongCluster(f"this is volume {cluster.volume.volume}, not {hello.volume[:64]!r}")
        roles = (Role.CLIENT, Role.WORKER, Role.ADMIN)
        if hello.role not in roles or len(hello.agent) > AGENT_CHARACTERS_MAX:
            raise BadRequest("the hello has an unknown role or a name that is too long")
        return self._greeting()

    def news(self) -> HelloReply | None:
        """Return the answer to a hello after a change of members, format, shards or patience."""
        told = self._told
        self._told = self._group.members, self._machine.format, self.is_sharded, self.patience_ms
        return None if told == self._told else self._greeting()

    def _greeting(self) -> HelloReply:
        volume = None if self._group.is_quarantined else self._port.volume
        return HelloReply(
            PROTOCOL,
            self._identity.cluster.cluster,
            node_of(self._identity.node),
            self.leader_address(),
            tuple(NodeAddress(n, a) for n, a in self._membership.addresses().items()),
            volume and self._with_settings(volume),
            self._machine.format,
            self.is_sharded,
            patience_ms=self.patience_ms,
        )

    @property
    def is_sharded(self) -> bool:
        """Whether the volume ever had further shards, as shard 0 knows."""
        return self._machine.counters.newest_shard > 0

    def leader_address(self) -> str:
        """Return the leader's address for clients, or an empty string."""
        return self._membership.address(self.leader_node())

    # ------------------------------------------------------------ requests

    def handle(self, call: Call, body: RequestBody) -> None:
        """Dispatch one request, if its connection may send it."""
        caller = call.connection.caller
        body = allowed(body, call.role, caller)
        if isinstance(body, Query):
            self._query(call, body)
        elif isinstance(body, Propose):
            self._propose(call, body)
        elif isinstance(body, Renew):
            self._renew(call, body)
        elif isinstance(body, PollRecalls):
            self._check_serving()
            if self._duties.active:
                self._reads.append((call, body))
            else:
                call.fail(NotLeader("this node does not lead"), self.leader_address())
        elif isinstance(body, OpenWatch):
            self._check_reading(call)
            self._watches.check(body)
            self._reads.append((call, body))
        elif isinstance(body, Status):
            status = self._recent_status() if call.role == Role.CLIENT else self.status()
            call.answer(status if caller is None else public_status(status))
        elif isinstance(body, ListClients):
            call.answer(self.clients.page(body, call.connection, self._admins.keyring.record))
        elif isinstance(body, FetchKeyring):
            self._give_keyring(call, body)
        elif isinstance(body, MakeDigest):
            self._make_digest(call, body)
        elif isinstance(body, OpenBackup | ReadBackup | CloseBackup):
            self._backup(call, body)
        elif isinstance(body, GetStream | ReportStream | ReadLog | OpenImage):
            self._stream(call, body)
        elif isinstance(body, ReportGc | RunGc):
            self._gc(call, body)
        elif isinstance(body, ReportStore):
            self._store_problem = (
                f"the object store cannot be used: {body.problem}" if body.problem else ""
            )
            call.answer(Pong())
        elif isinstance(body, TrustState):
            self._integrity.trust(call)
        elif isinstance(body, Change):
            leads = self.leader_node() == self._identity.node
            if leads and not self._duties.active and not self._may_resign(body):
                raise NotReady("this node was just elected and is not ready to lead yet")
            self._membership.handle(call, body, leads=leads, leader=self.leader_address())
        elif isinstance(body, SignerRequest):
            raise BadRequest(f"only a signer answers {type(body).__name__}")
        else:
            raise BadRequest("only the first request of a connection may be a hello")

    def _may_resign(self, change: Change) -> bool:
        """Return whether this is a transfer during a tie, in which a leader may start no duties."""
        return isinstance(change, TransferLeadership) and self._group.tie != Tie.NONE

    def _give_keyring(self, call: Call, body: FetchKeyring) -> None:
        if self._admins.has_tls:
            is_allowed = is_member(call.connection.certified, self._membership.addresses())
        else:
            is_allowed = call.role == Role.ADMIN
        if self._shard or not is_allowed:
            raise Forbidden("FetchKeyring is for the members of the cluster")
        if self._machine.admin_secrets().step < self._admins.keyring.record.step:
            raise NotReady("this node may not know yet which members were removed")
        call.answer(answer_fetch(self._admins.keyring, body))

    # ------------------------------------------------------------ backups

    def _backup(self, call: Call, body: OpenBackup | ReadBackup | CloseBackup) -> None:
        if self._group.condition and not isinstance(body, CloseBackup):
            message = "this node's state is damaged, so it provides no image"
            raise BackupGone(message, hint="see nokv status")
        is_streamed = not body.backup and call.role == Role.WORKER
        if not (is_streamed or self._port.between_entries):
            raise NotReady("an entry is being applied")
        images = self.streaming.images if is_streamed else self.backups
        version = self._machine.version
        if isinstance(body, OpenBackup):
            opened = images.open(body.backup, version)
            if opened.format > max(body.format_max, READER_FORMAT - 1):
                message = f"this program cannot read state format {opened.format}"
                raise NotSupported(message, hint="install the version of nokv that the nodes run")
            call.answer(opened)
        elif isinstance(body, ReadBackup):
            call.answer(images.read(body.backup, body.offset, version))
        else:
            images.close(body.backup)
            call.answer(Pong())

    def _stream(self, call: Call, body: GetStream | ReportStream | ReadLog | OpenImage) -> None:
        if isinstance(body, ReportStream):
            self.streaming.report(call, body)
        elif isinstance(body, ReadLog):
            call.answer(self.streaming.read_log(body.first_index))
        elif isinstance(body, GetStream) and body.is_local:
            self._stream_status(call, body)
        else:
            self._check_serving()
            self._reads.append((call, body))

    def _stream_status(self, call: Call, body: GetStream) -> None:
        if not (body.is_local or self._duties.active):
            call.fail(NotLeader("this node does not lead"), self.leader_address())
            return
        if body.check:
            self.streaming.order_check()
        if body.flush:
            self.streaming.flush()
        status = self.streaming.status()
        if call.connection.caller is not None:
            shown = StreamUpkeep(status.upkeep.checked, earliest_ns=status.upkeep.earliest_ns)
            status = msgspec.structs.replace(status, problem="", copies=(), upkeep=shown)
        call.answer(status)

    # ------------------------------------------------------------ the collector

    def _gc(self, call: Call, body: ReportGc | RunGc) -> None:
        leads = self.leader_node() == self._identity.node and self._duties.active
        if isinstance(body, ReportGc):
            self._integrity.deletions_wait_s = body.waiting_s
            call.answer(self.gc.report(body, leads=leads, commands=self.commands_total))
            return
        if not leads:
            call.fail(NotLeader("this node does not lead"), self.leader_address())
            return
        if body.run:
            self.gc.order()
        call.answer(self.gc.status(self._duties.reaped_total))

    def silence(self) -> str:
        """Return why a restored volume does not serve yet; empty if it does."""
        origin = self._port.origin
        if origin is None or origin.ready:
            return ""
        return f"the restored volume serves after {origin.silence_ns / 1e9:.0f} s of silence"

    def _check_serving(self) -> None:
        """Raise NotReady during a quarantine, and during the silence after a restore."""
        self._integrity.check_open()
        if silence := self.silence():
            raise NotReady(silence)

    def _check_reading(self, call: Call) -> None:
        """Also raise it while a follower scans its state for the first time."""
        self._check_serving()
        if self._integrity.is_starting and call.role != Role.WORKER and self.another_serves():
            raise NotReady(SCANNING)

    def another_serves(self) -> bool:
        """Return whether another node leads, and so can answer all requests."""
        return self.leader_node() not in {None, self._identity.node}

    # ------------------------------------------------------------ commands

    def _propose(self, call: Call, body: Propose) -> None:
        self._check_serving()
        commands = body.commands
        if len(commands) > BATCH_MAX:
            raise TooLarge(f"a batch of {len(commands)} commands; the limit is {BATCH_MAX}")
        if not commands:
            call.answer(ResultsReply(()))
            return
        if self.leader_node() != self._identity.node:
            call.fail(NotLeader("this node does not lead"), self.leader_address())
            return
        if self.gc.gone and call.role != Role.WORKER and not _is_switch(commands):
            raise ForeignVolume(
                self.gc.gone, hint="stop this cluster; run `nokv doctor` for details"
            )
        if self.is_closing:
            raise NotReady("this node is stopping")
        self.commands_total += len(commands)
        check, caller = partial(self._check, call, self._now_s()), call.connection.caller
        client = partial(self.clients.record, call.connection)
        self.proposals.submit(call, commands, check, caller, self._share(call), client)

    def _share(self, call: Call) -> Share | None:
        """Return the share of a request's token. Without one, note that a client is active."""
        if (caller := call.connection.caller) is not None:
            return self.shares.of(caller)
        if self.shares.by_name and call.role != Role.WORKER:
            self.shares.note(None)
        return None

    def _in_turn(self, serve: Callable[[Call, R], None], call: Call, request: R) -> None:
        """Answer from the state, now or in a later turn. A newer state is as good."""
        if call.role == Role.WORKER:
            serve(call, request)
            return
        queued_s = self._now_s()

        def in_time() -> None:
            if self._is_late(call, queued_s):
                call.fail(Overloaded("this node has more reads than it can answer"))
            elif call.open:
                serve(call, request)

        if (share := self._share(call)) is None:
            self.read_turns.add(call, in_time)
        else:
            share.read(call, in_time)

    def _is_late(self, call: Call, queued_s: float) -> bool:
        waited_s = self._now_s() - queued_s
        return waited_s > QUEUED_S_MIN and waited_s > QUEUED_SHARE * (call.deadline_s - queued_s)

    def _wait_s(self, command: Command, call: Client) -> float:
        """Return how long the answer to an applied command must wait."""
        way_s = self.way_changes.wait_s(command.session, command.seq) if self.is_sharded else 0.0
        if not self._duties.active:
            self.name_leases.distrust()
        return max(way_s, self.name_leases.prepare_answer(command, call.connection))

    def _check(self, call: Call, queued_s: float, command: Command) -> None:
        """Raise an error if the command must not be replicated."""
        if self._is_late(call, queued_s):
            raise Overloaded("the leader has more commands than it can apply")
        op = command.op
        in_force = self._machine.counters.format
        if in_force < STATE_FORMAT and (needed := needed_format(command)) > in_force:
            if not self._duties.active:
                raise NotReady("this node was just elected and is not ready to lead yet")
            message = f"the command needs state format {needed}, but the cluster uses {in_force}"
            raise BadRequest(message, hint="finish the upgrade of all nodes first")
        if isinstance(op, RaiseFormat):
            raise Forbidden(
                "the leader itself raises the state format, once all members support it"
            )
        if call.role != Role.WORKER:
            if type(op) in INTERNAL_OPS:
                raise Forbidden(f"{type(op).__name__} is for the cluster itself")
            if isinstance(op, ExpireSession) and not command.session:
                raise Forbidden("only a session's own client or the cluster may end it")
        if call.role == Role.CLIENT and type(op) in OPERATOR_OPS:
            raise for_operators(type(op).__name__)
        if isinstance(op, RevokeCertificate):
            self.clients.check_other(call.connection, (op.name, op.serial))
        if isinstance(op, BeginSecretChange | FinishSecretChange):
            self._admins.check_change(op)
        if isinstance(op, AfterCopy):
            # A token must not shift the timestamps of other users.
            ahead_ns = CLOCKS_APART_NS if call.connection.caller is None else 10**9
            self._group.raise_wall(op.wall_ns, ahead_ns)
        space = self._space
        if space.exhausted:
            self.no_space_total += 1
            message = (
                f"too many metadata nodes have less than {space.reserve_bytes // 2 >> 20} MiB free,"
                " half of the leader's disk.reserve_bytes: sessions and removals are refused too"
            )
            raise NoSpace(message)
        if space.low and not is_shrinking(op):
            self.no_space_total += 1
            message = "the disks of too many metadata nodes are nearly full"
            hint = "free disk space, which takes a while after removing files; see nokv status"
            raise NoSpace(message, hint=hint)

    # ------------------------------------------------------------ reads

    def _query(self, call: Call, query: Query) -> None:
        self._check_reading(call)
        if query.consistency == Consistency.BOUNDED:
            if query.max_stale_ms < 0:
                raise InvalidArgument(
                    f"max_stale_ms must not be negative, got {query.max_stale_ms}"
                )
            if self._port.between_entries and self.freshness.age_ms() <= query.max_stale_ms:
                self._in_turn(self._serve, call, query)
                return
        elif query.consistency != Consistency.LINEARIZABLE:
            raise BadRequest(f"unknown consistency {query.consistency}")
        self._reads.append((call, query))

    def end_of_batch(self) -> None:
        """Request one ReadIndex for all reads that arrived together."""
        if self._reads or len(self._renewals) >= RENEWALS_TOGETHER:
            self.confirm_waiting()

    def confirm_waiting(self) -> None:
        """Request a ReadIndex, if any read or renewal waits for one."""
        reads, self._renewals, self._reads = self._renewals + self._reads, [], []
        if not reads:
            return
        asked_s = self._now_s()
        alone = self._membership.is_alone() and self._duties.active
        if alone and self._port.between_entries:
            # No other node can lead, and this one has applied everything it acknowledged.
            self._confirmed(reads, asked_s, self._machine.applied().index)
            return
        self._group.read_index(lambda outcome: self._confirmed(reads, asked_s, outcome))

    def _confirmed(
        self,
        reads: list[tuple[Call, _Confirmed]],
        asked_s: float,
        outcome: ReadOutcome,
    ) -> None:
        """Answer the reads. The state is now at least as new as their arrival."""
        if isinstance(outcome, ReplicationError):
            error = read_error(outcome)
            for call, _ in reads:
                call.fail(error, self.leader_address())
            return
        assert self._port.between_entries, "a read while an entry is applied"
        self.freshness.confirmed(asked_s)
        for call, request in reads:
            if not call.open:
                continue
            if isinstance(request, Query):
                self._in_turn(self._serve, call, request)
            elif isinstance(request, OpenWatch):
                self._in_turn(self._open_watch, call, request)
            elif isinstance(request, PollRecalls):
                self.name_leases.polled(request, call.connection, call.connection.caller)
                self.recalls.poll(call, request, call.connection.caller)
            elif isinstance(request, GetStream):
                self._stream_status(call, request)
            elif isinstance(request, OpenImage):
                self.streaming.open_image(call)
            else:
                self._renewed(call, request.marks)

    def _serve(self, call: Call, query: Query) -> None:
        """Answer a read from the current state.

        An unexpected error fails this read but not the node.
        """
        self.reads_total += 1
        try:
            version, value = self._machine.read(query.caller, query.read)
        except NokvError as error:
            again = partial(self._in_turn, self._serve, call, query)
            self.proposals.locks.fail_read(call, error, again)
        except RecordDamaged as error:
            call.fail(self._integrity.found_in_read(error))
        except StoreFailed, MemoryError:
            raise
        except Exception as error:
            log.exception("a read failed: %s", type(query.read).__name__)
            call.fail(Internal(repr(error)[:500]))
        else:
            read = query.read
            if type(value) is VolumeReply:
                value = self._with_settings(value)
            elif type(read) is Lookup and read.lease and self._duties.active:
                value = self.name_leases.looked_up(read, value, call.connection)
            if (sealer := call.connection.sealer) is not None:
                token, state_format = query.caller.token, self._machine.format
                value = with_tickets(sealer, token, self._shard, value, state_format)
            if isinstance(read, WaitLocks) and read.waits and value == _NOTHING_OVER:
                self.lock_waits.park(call, read, version, self._now_s())
            else:
                call.answer(QueryReply(version, value))

    def _with_settings(self, volume: VolumeReply) -> VolumeReply:
        """Add the present settings. The KMS key of `nokv init` applies until the state has one."""
        key = self._machine.kms_key()
        if key is None:
            key = self._identity.cluster.kms_key or None
        return msgspec.structs.replace(
            volume, kms_key=key, mount_caches=self._machine.mount_caches()
        )

    def _open_watch(self, call: Call, body: OpenWatch) -> None:
        """Open a watch. The current state contains everything acknowledged before the request."""
        try:
            self._watches.open(call, body)
        except NokvError as error:
            call.fail(error)
        except RecordDamaged as error:
            call.fail(self._integrity.found_in_read(error))

    # ------------------------------------------------------------ sessions

    def _renew(self, call: Call, body: Renew) -> None:
        self._check_serving()
        marks = body.marks
        numbers = (marks.session, marks.number, marks.floor, marks.watermark)
        leased = (n for lease in marks.leases for n in (lease.view, lease.inode, lease.body))
        versions = (lease.version for lease in marks.leases)
        if len(marks.leases) > LEASES_MAX:
            raise TooLarge(f"{len(marks.leases)} leases; the limit is {LEASES_MAX}")
        if not all(0 <= n <= UINT63_MAX for n in (*numbers, *leased, *versions)):
            raise InvalidArgument("session progress must be between 0 and 2^63 - 1")
        if not self._duties.active:
            call.fail(NotLeader("this node does not lead"), self.leader_address())
            return
        may_wait = (
            self._ages.live > RENEWALS_TOGETHER
            and call.deadline_s - call.arrived_s > 4 * RENEWAL_WAIT_S
        )
        (self._renewals if may_wait else self._reads).append((call, body))

    def _renewed(self, call: Call, marks: Marks) -> None:
        """Answer a renewal after leadership was confirmed and everything committed was applied."""
        if not self._duties.active:
            call.fail(NotLeader("this node does not lead"), self.leader_address())
            return
        try:
            marks = self._machine.allowed_progress(call.connection.caller or Caller(), marks)
        except NokvError as error:
            call.fail(error)
            return
        session = marks.session
        ttl_ns = self._ages.ttl_ns(session)
        applied = self._machine.marks_of(session)
        if applied is None:
            call.fail(UnknownSession(f"no session {session:016x}"))
        elif ttl_ns is None:
            call.fail(SessionExpired(f"session {session:016x} has ended"))
        elif not self._ages.renew(session, self._group.cluster_ns()):
            call.fail(NotReady(f"session {session:016x} is being ended"))
        else:
            self.renewals_total += 1
            self._duties.take_progress(marks)
            call.answer(RenewReply(ttl_ns, applied.number, self._machine.version))

    # ------------------------------------------------------------ digests

    def _make_digest(self, call: Call, body: MakeDigest) -> None:
        """Answer with a checkpoint's digest. At the leader, number 0 creates a new checkpoint."""
        self._integrity.check_open()
        if body.number < 0:
            raise InvalidArgument(f"the checkpoint number must not be negative, got {body.number}")
        if body.number or not self._duties.active:
            self._digests.answer(body.number, call)
            return
        self._checkpoint_calls.append(call)
        if len(self._checkpoint_calls) == 1:
            self._duties.checkpoint(self._checkpointed)

    def _checkpointed(self, number: int | None) -> None:
        calls, self._checkpoint_calls = self._checkpoint_calls, []
        for call in calls:
            if number is None:
                call.fail(NotReady("the checkpoint was not committed"))
            else:
                self._digests.answer(number, call)

    # ------------------------------------------------------------ status

    def counters(self) -> dict[str, int]:
        """Return this process's counters."""
        stream = self.streaming.status()
        return {
            "commands": self.commands_total,
            "reads": self.reads_total,
            "renewals": self.renewals_total,
            "no_space": self.no_space_total,
            "sessions_live": self._ages.live,
            "sessions_expired": self._duties.expired_total,
            "reaps": self._duties.reaps_total,
            "reaped_records": self._duties.reaped_total,
            "gc_rows": self.gc.totals.rows,
            "gc_objects": self.gc.totals.objects,
            "gc_bytes": self.gc.totals.size_bytes,
            "gc_orphans": self.gc.totals.orphans,
            "gc_orphan_bytes": self.gc.totals.orphan_bytes,
            "bucket_failing": int(bool(self._store_problem)),
            "backup_lag_seconds": stream.lag_ms // 1000,
            "backup_failing": int(bool(stream.upkeep.warning)),
            "backup_copies": len(stream.copies),
            "marks": self._duties.marks_total,
            "snapshots_expired": self._duties.snapshots_expired_total,
            "trash_expired": self._duties.trash_expired_total,
            "flatten_steps": self._duties.flatten_steps_total,
            "digests": self._digests.made_total,
            "digests_missed": self._digests.missed_total,
            "checkpoint": self._digests.latest,
            "store_commits": self._port.commits,
            "watches_open": self._watches.count,
            "watches_lagging": self._watches.lagging,
            "watches": self._watches.opened_total,
            "watch_events": self._watches.events_total,
            "delegations": len(self._machine.delegations.rows),
            "delegation_holders": self.recalls.holders,
            "delegation_polls": self.recalls.polls_total,
            "recalls": self.recalls.recalls_total,
            "commands_held": self.recalls.held_total,
        }

    def count_commands(self) -> None:
        """Measure the rate of commands since the last call."""
        since_s, before = self._counted
        now_s, version = self._counted = self._now_s(), self._machine.version
        # The first command of a further shard moves its version to that shard's range.
        if before and now_s > since_s and shard_of(before) == shard_of(version):
            self._commands_per_s = round((version - before) / (now_s - since_s))

    def _recent_status(self) -> StatusReply:
        """Return the status. In a fleet, reuse it for a moment, because all clients ask at once."""
        key = self._now_s() // STATUS_S, self._machine.version, self.leader_node()
        if self._status is None or self._status[0] != key or self._ages.live <= RENEWALS_TOGETHER:
            self._status = key, self.status()
        return self._status[1]

    def status(self) -> StatusReply:
        """Return this node's status. Call it between entries."""
        status, machine = self._group.status(), self._machine
        peers = tuple(
            WirePeerStatus(
                node_of(peer.node),
                peer.connected,
                peer.match_index,
                peer.free_bytes,
                peer.lag_entries,
                peer.machine_format,
            )
            for peer in status.peers
        )
        problems = [self._integrity.problem(), self._store_problem, self.streaming.problem()]
        problems.append(naming_nodes(status.problem))
        if status.leads and not self._shard and self._admins.keyring.record.pending:
            problems.insert(0, "two admin secrets are valid until: nokv token rotate --finish")
        not_ready = self.not_ready()
        return StatusReply(
            node=node_of(status.node),
            cluster=status.cluster,
            role=status.role.name.lower(),
            term=status.term,
            leader=node_of(status.leader or 0),
            leader_address=self.leader_address(),
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            version=machine.version,
            log_bytes=status.log_bytes,
            free_bytes=status.free_bytes,
            wall_ns=machine.counters.wall_ns,
            cluster_ns=status.cluster_ns,
            peers=peers,
            counters=self.counters(),
            format=machine.counters.format,
            build=self._build,
            fingerprint=machine.fingerprint(),
            clock_ns=self._wall_ns(),
            recent_sync_ns=status.recent_sync_ns,
            slow_disk=status.slow_disk,
            members=self._membership.members(),
            format_max=STATE_FORMAT,
            not_ready=not_ready,
            problem="; ".join(filter(None, problems)),
            reserve_bytes=self._space.reserve_bytes,
            refuses_growth=status.leads and self._space.low,
            sharded=self.is_sharded,
            member=status.node,
            highest=status.highest,
            is_removed=status.removed,
            incarnation=self._identity.incarnation,
            commands_per_s=self._commands_per_s,
            health=self._integrity.health(),
            is_full=not_ready.startswith(NO_SPACE),
            warning="; ".join(filter(None, problems[:-1] if status.only_slow_disk else problems)),
        )
