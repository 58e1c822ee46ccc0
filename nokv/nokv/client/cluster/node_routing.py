"""The search for the leader, and the choice of a node for each read.

The router begins with a connection to one random node, and opens others when it needs them. It
learns further nodes from answers. Pings detect nodes that hang, so that a read loses little more
than PING_TIMEOUT_S to such a node instead of its whole deadline.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from nokv.client.cluster.backoff import backoff_s
from nokv.client.cluster.confine import confine
from nokv.client.cluster.connections import CONNECT_TIMEOUT_S, QUEUE_S, Connections
from nokv.client.cluster.credential import Credential
from nokv.client.cluster.nodes import NODES_MAX, Node, Nodes
from nokv.client.cluster.throttle import Throttle
from nokv.concurrency.tasks import retrieve_error, shielded
from nokv.errors import (
    BadRequest,
    ConfigError,
    DeadlineExceeded,
    Forbidden,
    InvalidArgument,
    NokvError,
    NotLeader,
    NotReady,
    Overloaded,
    Unavailable,
    WrongCluster,
)
from nokv.types.commands import Op
from nokv.types.delegations import Own
from nokv.types.formats import NEWS_FORMAT
from nokv.types.reads import AttrReply, GetVolume, Lookup, VolumeReply
from nokv.types.results import Result
from nokv.types.values import Caller
from nokv.wire.address import parse_address
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection, speaks_tls
from nokv.wire.rpc import (
    Consistency,
    HelloReply,
    Ping,
    Propose,
    Query,
    QueryReply,
    RequestBody,
    ResponseBody,
    Status,
    StatusReply,
)
from nokv.wire.tls import CLIENT_HINT, NO_TLS_HINT, PLAIN_HINT

log = logging.getLogger("nokv.client")
waiting_log = logging.getLogger("nokv.client.waiting")
"""Logs what a client waits for. The command line shows it at a terminal."""

FOLLOWER_READS: Final = 32
"""After so many reads of the present, a client connects to the leader, which answers sooner."""
SPREAD_CALLS: Final = 16
"""With so many open calls at a node, a client connects to the others."""
PROBE_TIMEOUT_S: Final = 1.0
"""Timeout for asking one node who leads."""
CLAIM_WAIT_S: Final = 0.05
"""How long to wait for other answers after one node claims to lead."""
READ_ATTEMPT_S: Final = 5.0
"""Timeout of a read at one node, before another node is asked."""
VOLUME_STALE_MS: Final = 3_600_000
"""An hour is fine because the volume record never changes."""
MEMBERS_INTERVAL_S: Final = 300.0
"""Longest interval of requests for the list of members. Nodes announce its changes."""
OLD_MEMBERS_INTERVAL_S: Final = 5.0
"""The same before NEWS_FORMAT, when they may not."""
RECONNECT_S: Final = 0.3
"""Least pause before an idle client opens a connection again."""
SPARE_S: Final = 4.0
"""The longest such pause while it has another connection."""
PING_TIMEOUT_S: Final = 1.0
PINGS_MAX: Final = 3
"""After so many pings without any answer, a connection is closed even if the node may be slow."""
PATIENCE_S: Final = 2.0
"""After this time without an answer, the client logs what it waits for."""
TLS_PATIENCE_S: Final = 0.5
"""A new client gives up after TLS has failed for so long, because its settings will not change."""
STATUS_PAUSE_S: Final = 0.1
"""Pause before the leader is searched again, because the last one has stepped down."""
OVERLOAD_ATTEMPTS: Final = 4
"""The pause after a refusal for load is that after so many further attempts."""
CROWDED_ATTEMPTS: Final = 6
"""Among crowded nodes, the search for a leader begins with the pause after so many attempts."""

PASSING = (Unavailable, DeadlineExceeded, NotReady, Overloaded, NotLeader)
"""Errors of a read that may succeed at another node or a little later."""


def parse_cluster(text: str) -> tuple[str, ...]:
    """Return the addresses in a comma-separated list, the format of NOKV_CLUSTER.

    Raises:
        ConfigError: the list is empty, or an entry is not `host:port`.
    """
    addresses = tuple(dict.fromkeys(part.strip() for part in text.split(",") if part.strip()))
    if not addresses:
        message = "the list of node addresses is empty"
        raise ConfigError(message, hint="set NOKV_CLUSTER=host:port,host:port,...")
    if len(addresses) > NODES_MAX:
        message = f"{len(addresses)} node addresses; the limit is {NODES_MAX}"
        raise ConfigError(message)
    for address in addresses:
        try:
            parse_address(address)
        except InvalidArgument as error:
            raise ConfigError(error.message, hint=error.hint) from None
    return addresses


def in_shard(shard: int, error: NokvError) -> NokvError:
    """Return an error whose message begins with the shard's number, unless that is 0."""
    if shard and error.shard is None:
        error = error.reworded(f"shard {shard}: {error.message}")
        error.shard = shard
    return error


Settled = Callable[[Result | NokvError], None]


class Router:
    """Sends requests to the nodes of one shard. Use it from one event loop.

    Args:
        addresses: the first nodes to try; at least one.
        cluster: refuse nodes with another cluster id. Empty: accept the first node's.
        agent: the client's name in the nodes' logs.
        rng: random numbers for pauses and the order of nodes.
        tls: for all connections; None: unencrypted.
        renew_tls: reads the files of `tls` again, after a connection could not be opened.
        token: an access token, or the admin secret; empty: neither.
        shard: the number of the shard.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        cluster: str = "",
        agent: str = "",
        rng: random.Random | None = None,
        tls: ssl.SSLContext | None = None,
        renew_tls: Callable[[], ssl.SSLContext | None] | None = None,
        token: bytes = b"",
        shard: int = 0,
    ) -> None:
        self.shard: Final = shard
        self.volume: VolumeReply | None = None
        """The volume record; None until a node has returned it."""
        self.on_command: Callable[[Op], tuple[Own, Settled] | None] | None = None
        """For a holder of delegations: returns `Command.own`, and what receives the outcome."""
        self.format = 1
        """The newest state format that a node reported. A cluster's format never decreases."""
        self.sharded = False
        """Whether the volume had further shards in a node's last answer."""
        self.reader = 0
        """If not 0, the only node that is asked for reads."""
        self.root: tuple[bytes, ...] = ()
        """The directory to which commands and reads are confined; empty: the whole namespace."""
        self.caller: Caller | None = None
        """With a token, once a node has answered: its user and grant."""
        self.token_end_ns = 0
        """The cluster time at which that token expires, or 0."""
        self.token_clients = 0
        """That token's own limit of clients, or 0."""
        self.is_lazy = False
        """Whether `KnownCluster` has replaced the first hello. Only a request then connects."""
        self._rng = rng or random.Random()
        self._nodes = Nodes(addresses)
        self._leader: Node | None = None
        self._slow: Node | None = None
        """The leader that has just missed a deadline. It is asked again if nobody names another."""
        self._home: Node | None = None
        """The random node for reads of snapshots. After a failed read: the one that answered."""
        self._missed_leader_s = -math.inf
        self._follower_reads = 0
        self.throttle: Final = Throttle(self._rng)
        self._wants_all = self._has_lost_member = False
        self._changed = asyncio.Event()
        """Wakes the task that keeps the client connected."""
        self._finding: asyncio.Task[None] | None = None
        self._watch: asyncio.Task[None] | None = None
        self._reported = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._first: Router | None = None
        """Of a further shard: the router of shard 0, which knows all nodes."""
        self.connections: Final = Connections(
            self._nodes,
            Credential(token),
            cluster=cluster,
            shard=shard,
            agent=agent,
            rng=self._rng,
            renew_tls=renew_tls,
            knows_volume=lambda: self.volume is not None,
            on_open=self._opened,
            on_close=self._changed.set,
        )
        self.credential.tls = tls

    # ------------------------------------------------------------ life

    def check_loop(self) -> None:
        """Raise InvalidArgument in another event loop, where a call would fail once it is sent."""
        if self._loop is not None and asyncio.get_running_loop() is not self._loop:
            message = "this client was connected in another event loop"
            raise InvalidArgument(message, hint="connect in each loop, or use nokv.connect_sync")

    async def start(self, timeout_s: float) -> None:
        """Connect to a node that knows its volume.

        Raises:
            Overloaded: all nodes that answered remained at their limit of connections.
            Unavailable: no node answered in time. The message contains the reason for each node.
            WrongCluster: a node belongs to another cluster.
            Forbidden: the cluster has another token.
        """
        loop = self._loop = asyncio.get_running_loop()
        if self.is_lazy:
            return
        began = loop.time()
        end = began + timeout_s
        attempt, tls_failed_s = 0, math.inf
        errors: dict[str, NokvError] = {}
        given = [node.address for node in self.nodes]
        while True:
            # The last round may be too short for an answer: keep each node's last reason.
            left_s = max(0.05, end - loop.time())
            self._home, failed = await self.connections.connect_one(left_s)
            errors |= failed
            if self.volume is None:
                for error in map(errors.get, given):
                    if isinstance(error, WrongCluster | BadRequest | Forbidden):
                        raise error
                await self._ask_for_volume()
            if self.volume is not None:
                self._watch = loop.create_task(self._stay_connected(), name="nokv-router-watch")
                return
            attempt += 1
            full = [error for error in errors.values() if isinstance(error, Overloaded)]
            pause = backoff_s(attempt + OVERLOAD_ATTEMPTS * bool(full), self._rng)
            if full and loop.time() + pause >= end:
                raise in_shard(self.shard, full[0])
            tls_failed_s = (
                min(tls_failed_s, loop.time()) if await self._fails_tls(errors) else math.inf
            )
            if loop.time() + pause >= end or loop.time() >= tls_failed_s + TLS_PATIENCE_S:
                raise in_shard(self.shard, self._unreachable(tuple(errors.values())))
            self._report(
                began,
                f"room: {full[0]}" if full else f"a node to answer at {self._nodes.addresses}",
            )
            await asyncio.sleep(pause)

    async def _fails_tls(self, errors: Mapping[str, NokvError]) -> bool:
        """Return whether a node does not fit a new client's settings of TLS, and no other does."""
        if self._first is not None or self.shard or any(node.live for node in self.nodes):
            return False
        for address, error in errors.items():
            if error.hint in (CLIENT_HINT, NO_TLS_HINT):
                return True
            # A tunnel to a node that is still starting closes connections too.
            if error.hint == PLAIN_HINT and await speaks_tls(address, PROBE_TIMEOUT_S):
                return True
        return False

    async def close(self) -> None:
        """Close all connections. Pending calls raise Unavailable."""
        await self.connections.close(self._watch, self._finding)

    def beside(self, shard: int) -> Router:
        """Return the router of another shard. It is not started yet."""
        made = Router(
            [node.address for node in self._nodes],
            cluster=self.cluster,
            agent=self.connections.agent,
            rng=self._rng,
            renew_tls=self.connections.renew_tls,
            shard=shard,
        )
        made._first, made.connections.credential = self, self.credential
        return made

    def connect_to_all(self) -> None:
        """From now on, keep a connection to every node, so that a failover needs no handshake."""
        if not self._wants_all:
            self._wants_all = True
            self.connections.open_all(self.nodes)
            self._changed.set()

    def _learn_all(self) -> None:
        """Learn all nodes of the volume, because a further shard may have moved to others."""
        for node in () if self._first is None else self._first.nodes:
            if node.number:
                self._nodes.learn(node.number, node.address)

    @property
    def cluster(self) -> str:
        """The cluster's id; empty until it is known."""
        return self.connections.cluster

    @property
    def credential(self) -> Credential:
        """The secret of the connections, which all shards share."""
        return self.connections.credential

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The context for new connections, which all shards share."""
        return self.credential.tls

    @property
    def nodes(self) -> tuple[Node, ...]:
        """All known nodes."""
        return tuple(self._nodes)

    @property
    def patience_s(self) -> float:
        """How long the most crowded of the connected nodes may be silent; 0 in a small cluster."""
        return max((live.patience_s for node in self._nodes if (live := node.live)), default=0.0)

    def find_node(self, which: int | str) -> Node:
        """Return a node by its number or address.

        Raises:
            InvalidArgument: there is no such node.
        """
        return self._nodes.find(which)

    # ------------------------------------------------------------ connections

    async def connection(self, node: Node) -> RpcConnection:
        """Return the open connection to a node, or open one. Raises as `Connections.get`."""
        return await self.connections.get(node)

    async def connect_signer(self, node: Node) -> RpcConnection:
        """Open a connection to a node's signer. The caller closes it. Raises as `connection`."""
        return await self.connections.connect_signer(node)

    def _opened(self, node: Node, connection: RpcConnection) -> None:
        reply = connection.hello
        self.caller, self.token_end_ns = reply.caller, reply.token_end_ns
        self.token_clients = reply.token_clients
        self._take_hello(reply)
        connection.on_silence = partial(self._suspect, node, connection)
        connection.on_news = partial(self._take_news, connection)
        self._take_news(connection)
        if self.is_lazy and self._watch is None:
            self._watch = asyncio.create_task(self._stay_connected(), name="nokv-router-watch")

    def _take_hello(self, reply: HelloReply) -> None:
        self.volume = self.volume or reply.volume
        self._take_format(reply.format)
        self.sharded = self.sharded or reply.sharded
        for other in reply.nodes:
            self._nodes.learn(other.node, other.address)
        if reply.leader and self.leader is None:
            self._leader = self._nodes.resolve(reply.leader)

    def _take_news(self, connection: RpcConnection) -> None:
        if (news := connection.news) is not None:
            self._take_hello(news)
            members = {0, *(one.node for one in news.nodes)}
            self._has_lost_member |= any(node.number not in members for node in self._nodes)
            self._changed.set()

    def _take_format(self, number: int) -> None:
        """Note the state format that a node reports, which all members support then."""
        self.format = max(self.format, number)
        for node in self._nodes:
            if node.connection is not None:
                node.connection.format = self.format

    def _take_members(self, status: StatusReply) -> None:
        """Add the members that a node reports. Forget nodes that are not in a leader's list."""
        if status.role != "leader":
            for member in status.members:
                self._nodes.learn(member.node, member.rpc)
            return
        for node in self._nodes.keep(status.members) if status.members else ():
            if node is self._leader:
                self._leader = None
            if node.live is not None:
                node.live.abort()

    async def _ask_for_volume(self) -> None:
        """Ask nodes for the volume record that did not have it when they were connected."""
        for node in self.nodes:
            connection = node.live
            if connection is None or self.volume is not None:
                continue
            try:
                query = Query(Caller(), GetVolume(), Consistency.BOUNDED, VOLUME_STALE_MS)
                reply = await connection.call(query, timeout_s=PROBE_TIMEOUT_S)
            except NokvError:
                continue
            if isinstance(reply, QueryReply) and isinstance(reply.value, VolumeReply):
                self.volume = reply.value

    def _report(self, began_s: float, what: str) -> None:
        """Log once what the client waits for, if it has waited for PATIENCE_S."""
        if not self._reported and asyncio.get_running_loop().time() - began_s >= PATIENCE_S:
            self._reported = True
            waiting_log.info("waiting for %s", what)

    def _unreachable(self, errors: Sequence[NokvError]) -> NokvError:
        if any(node.live for node in self.nodes):
            message = "the cluster has no volume yet"
            hint = "a new cluster serves when all of its nodes have met once: see nokv status"
            return NotReady(message, hint=hint)
        reasons = "; ".join(error.message for error in islice(errors, 8))
        message = f"no node could be reached: {reasons or self._nodes.addresses}"
        # A hint from a node that closed the connection says more than the default hint.
        hints = (error.hint for error in errors)
        telling = (hint for hint in hints if hint and hint != Unavailable.default_hint)
        return Unavailable(message, hint=next(telling, ""))

    # ------------------------------------------------------------ leader

    @property
    def leader(self) -> RpcConnection | None:
        """The connection to the last known leader, or None."""
        return self._leader.live if self._leader is not None else None

    def doubt(self, connection: RpcConnection, error: NokvError) -> None:
        """Record that this connection may no longer lead to the leader."""
        node = self._leader
        if isinstance(error, Overloaded):
            return
        if node is None or (node.connection is not None and node.connection is not connection):
            return
        self._leader, self._slow = None, node if isinstance(error, DeadlineExceeded) else None
        if isinstance(error, NotLeader) and connection.leader:
            hinted = self._nodes.resolve(connection.leader)
            if hinted is not node:
                self._leader = hinted

    def doubt_leader(self) -> None:
        """Forget the leader, so that the next call searches for it."""
        self._leader = None

    async def find_leader(self, timeout_s: float, of_s: float = 0.0) -> RpcConnection:
        """Return a connection to the leader. `of_s`: the whole limit, if `timeout_s` is its rest.

        Raises:
            Unavailable: no leader was found in time.
        """
        live = self.leader
        if live is not None:
            return live
        self.credential.check()
        if self._finding is None:
            self._finding = asyncio.get_running_loop().create_task(
                self._find_forever(), name="nokv-find-leader"
            )
            self._finding.add_done_callback(self._found)
        try:
            async with asyncio.timeout(timeout_s):
                await shielded(self._finding)
        except TimeoutError:
            pass
        live = self.leader
        if live is None:
            message = (
                f"found no leader among {self._nodes.addresses} within {of_s or timeout_s:g} s"
            )
            hint = ""
            for node in self._nodes:
                if node.refusal is not None:
                    message += f"; {node.address}: {node.refusal.message}"
                    hint = node.refusal.remedy or hint
            raise in_shard(self.shard, Unavailable(message, hint=hint))
        return live

    def _found(self, task: asyncio.Task[None]) -> None:
        self._finding = None
        retrieve_error(task)

    async def _find_forever(self) -> None:
        began = asyncio.get_running_loop().time()
        attempt, wait_s = CROWDED_ATTEMPTS if self.patience_s else 0, CONNECT_TIMEOUT_S
        while True:
            self.credential.check()
            if self._leader is None:
                self._leader = await self._ask_for_leader() or self._leader
            slow, self._slow = self._slow, None
            if self._leader is None and slow is not None and slow.live and not slow.is_silent:
                self._leader = slow  # its status waits behind other requests, unlike a renewal
            if self._leader is not None:
                try:
                    async with asyncio.timeout(wait_s):
                        await self.connection(self._leader)
                except TimeoutError:  # if the others name it again, it is only busy
                    self._leader, wait_s = None, QUEUE_S / 2
                except NokvError:
                    self._leader = None  # the others may name a dead leader until the election
                if self.leader is not None:
                    return
            self._learn_all()
            self._report(began, f"a leader among {self._nodes.addresses}")
            await asyncio.sleep(backoff_s(attempt, self._rng))
            attempt += 1

    async def _ask_for_leader(self) -> Node | None:
        """Ask all nodes who leads, and return the leader with the highest term.

        Once a node claims to lead, wait only CLAIM_WAIT_S for the others.
        """
        loop = asyncio.get_running_loop()
        asked = {loop.create_task(self._status(node)): node for node in self.nodes}
        waiting = set(asked)
        end = loop.time() + PROBE_TIMEOUT_S
        best: tuple[int, bool] = (-1, False)
        found: Node | None = None
        while waiting and loop.time() < end:
            done, waiting = await asyncio.wait(
                waiting, timeout=end - loop.time(), return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                status = task.result()
                if status is None:
                    continue
                own = status.role == "leader"
                named = asked[task] if own else None
                if named is None and status.leader_address:
                    named = self._nodes.resolve(status.leader_address)
                if named is not None and (status.term, own) > best:
                    best, found = (status.term, own), named
            if best[1]:
                end = min(end, loop.time() + CLAIM_WAIT_S)
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        return found

    async def _status(self, node: Node) -> StatusReply | None:
        """Return a node's status, if it comes soon. A later call waits for the same request.

        After an election all clients ask. If they repeated that, no answer would come in time.
        """
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                connection = await self.connection(node)
                if node.asking is None or node.asking.done():
                    node.asking = asyncio.create_task(self._ask_for_status(node, connection))
                return await shielded(node.asking)
        except NokvError, TimeoutError:
            return None

    async def _ask_for_status(self, node: Node, connection: RpcConnection) -> StatusReply | None:
        try:
            reply = await connection.call(Status(), timeout_s=READ_ATTEMPT_S)
        except NokvError:
            return None
        if not isinstance(reply, StatusReply):
            return None
        if reply.role == "leader" and self._leader is None:
            self._leader = node
        self._take_members(reply)
        self._take_format(reply.format)
        self.sharded = self.sharded or reply.sharded
        return reply

    async def call_leader(
        self, body: RequestBody, timeout_s: float, of_s: float = 0.0
    ) -> ResponseBody:
        """Send a request to the leader, and repeat it until it is answered. It must be idempotent.

        `of_s` is as for `find_leader`.

        Raises:
            Unavailable, DeadlineExceeded: no leader answered in time.
            NokvError: the leader's error.
        """
        self.check_loop()
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout_s
        attempt = 0
        while True:
            connection = await self.find_leader(max(0.001, end - loop.time()), of_s or timeout_s)
            left_s = max(0.001, end - loop.time())
            try:
                return await _attempt(connection, body, left_s)
            except PASSING as error:
                self.doubt(connection, error)
                pause = backoff_s(attempt, self._rng)
                if isinstance(error, Overloaded) and isinstance(body, Propose):
                    pause = backoff_s(attempt + OVERLOAD_ATTEMPTS, self._rng)
                if loop.time() + pause >= end:
                    lost = Unavailable(f"found no leader within {of_s or timeout_s:g} s")
                    last = lost if isinstance(error, NotLeader) else error
                    raise in_shard(self.shard, last) from None
                attempt += 1
                await asyncio.sleep(pause)

    async def any_status(self) -> StatusReply | None:
        """Return the status of a node, if possible without a new connection; None if it fails."""
        return await self._status(
            self._leader if self._leader and self.leader else self.connections.order()[0]
        )

    async def leader_status(self, timeout_s: float) -> StatusReply:
        """Return the status of the leader, which knows the members and their progress.

        Raises:
            Unavailable, DeadlineExceeded: no leader answered in time.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout_s
        while True:
            reply = await self.call_leader(Status(), max(0.001, end - loop.time()), timeout_s)
            assert isinstance(reply, StatusReply), "a wrong answer to Status"
            if reply.role == "leader":
                return reply
            if loop.time() >= end:
                message = f"no leader was elected within {timeout_s:g} s"
                raise in_shard(self.shard, Unavailable(message))
            self.doubt_leader()
            await asyncio.sleep(STATUS_PAUSE_S)

    async def speaks(self, state_format: int, timeout_s: float) -> bool:
        """Return whether the cluster has reached a state format.

        A cluster's format only rises, so this asks the leader only until the answer is yes.

        Raises:
            Unavailable, DeadlineExceeded: no leader answered in time.
        """
        if self.format < state_format:
            self._take_format(
                expect(await self.call_leader(Status(), timeout_s), StatusReply).format
            )
        return self.format >= state_format

    # ------------------------------------------------------------ reads

    def pick(self, *, is_past: bool = False, leases: bool = False) -> RpcConnection | None:
        """Return the connection with the fewest calls in flight.

        Among equal ones, prefer the leader's, or for a snapshot that to this client's random node.
        With `leases`, always prefer the leader's.
        """
        first = self._leader
        if is_past:
            if self._home is None or self._home.live is None:
                self._home = self._rng.choice([one for one in self._nodes if one.live] or [None])
            first = self._home
        elif first is not None and first.live is None:
            self._follower_reads += 1
            if not self._follower_reads % FOLLOWER_READS:
                self.connections.open_all([first])
        if first is None or first.live is None:
            first = self._home
        best = first.live if first is not None and not first.is_silent else None
        if best is not None and (leases or best.load == 0):
            return best
        now = asyncio.get_running_loop().time()
        for node in self._nodes:
            live = node.live
            if live is None or node.rest_until_s > now or node.is_silent:
                continue
            if best is None or live.load < best.load:
                best = live
        if best is not None and best.load == SPREAD_CALLS:
            self.connections.open_all(self.nodes)
        return best

    def _spare_leader(self, chosen: RpcConnection | None) -> RpcConnection | None:
        """Replace a crowded leader with a follower, whose reads share their confirmations."""
        if chosen is None or chosen is not self.leader or not chosen.patience_s:
            return chosen
        now_s = asyncio.get_running_loop().time()
        usable = (
            one.live for one in self._nodes if not one.is_silent and one.rest_until_s <= now_s
        )
        return self._rng.choice([one for one in usable if one and one is not chosen] or [chosen])

    async def query(self, query: Query, timeout_s: float, node: Node | None = None) -> QueryReply:
        """Return the answer to a read from any node, or only from `node`.

        Raises:
            DeadlineExceeded, Unavailable: no node answered in time.
            NokvError: the error of the read.
        """
        self.check_loop()
        if self.root:
            query = confine(query, self.root)
        if self.reader:
            node = self.find_node(self.reader)
        is_past = bool(getattr(query.read, "at_version", 0))
        leases = type(query.read) is Lookup and query.read.lease
        connection = self.pick(is_past=is_past, leases=leases) if node is None else node.live
        if node is None and not leases:
            connection = self._spare_leader(connection)
        if connection is not None and not self.throttle.gap_s:
            try:
                reply = await _attempt(connection, query, timeout_s)
            except PASSING as error:
                if isinstance(error, Overloaded) and not self.throttle.gap_s:
                    self.throttle.refused(math.inf)
                return await self._query_again(query, timeout_s, node, connection, error)
            if isinstance(reply, QueryReply):
                if leases and type(reply.value) is AttrReply and not reply.value.is_leased:
                    self._missed_leader(connection)
                return reply
            message = f"{connection.address} answered a read with {type(reply).__name__}"
            raise Unavailable(message)
        return await self._query_again(query, timeout_s, node, None, None)

    def _missed_leader(self, follower: RpcConnection) -> None:
        """Search for the leader in the background. A client that only reads has no other cause."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._missed_leader_s + RECONNECT_S:
            if follower is self.leader:
                self.doubt_leader()
            self._missed_leader_s, self._has_lost_member = now_s, True
            self._changed.set()

    async def _query_again(
        self,
        query: Query,
        timeout_s: float,
        only: Node | None,
        failed: RpcConnection | None,
        error: NokvError | None,
    ) -> QueryReply:
        """Try the nodes in turn until one answers, for at most `timeout_s` seconds."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        end = began + timeout_s
        attempt = 0
        reasons: dict[str, str] = {}
        if failed is not None and error is not None:
            reasons[failed.address] = error.message
        while True:
            for node in self.connections.order(failed) if only is None else (only,):
                left_s = end - loop.time()
                if left_s <= 0:
                    raise in_shard(self.shard, _no_answer(reasons))
                try:
                    reply = await self._query_in_turn(node, query, end)
                except PASSING as passed:
                    reasons[node.address] = passed.message
                    self.connections.rest(node)
                except TimeoutError:
                    late = (
                        "the nodes are overloaded"
                        if self.throttle.gap_s
                        else "no connection in time"
                    )
                    reasons.setdefault(node.address, late)
                    self.connections.rest(node)
                else:
                    node.failures = 0
                    if reasons and only is None:
                        self._home = node
                    if isinstance(reply, QueryReply):
                        return reply
                    reasons[node.address] = f"answered with {type(reply).__name__}"
            attempt += 1
            failed = None
            self._learn_all()
            pause = backoff_s(attempt, self._rng)
            if loop.time() + pause >= end:
                raise in_shard(self.shard, _no_answer(reasons))
            self._report(began, f"an answer from {self._nodes.addresses}")
            await asyncio.sleep(pause)

    async def _query_in_turn(self, node: Node, query: Query, end_s: float) -> ResponseBody:
        """Ask one node, as soon as the throttle allows. Raises TimeoutError if nothing was sent."""
        async with asyncio.timeout_at(end_s):
            await self.throttle.wait()
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                connection = await self.connection(node)
        sent_s = asyncio.get_running_loop().time()
        try:
            reply = await _attempt(connection, query, max(0.001, end_s - sent_s))
        except NokvError as error:
            if isinstance(error, Overloaded):
                self.throttle.refused(sent_s)
            elif not isinstance(error, PASSING):
                self.throttle.answered(sent_s)
            raise
        self.throttle.answered(sent_s)
        return reply

    # ------------------------------------------------------------ liveness

    async def _stay_connected(self) -> None:
        """Keep a connection to a member, so that the client follows when all nodes are replaced."""
        loop = asyncio.get_running_loop()
        asked_s, share = loop.time(), self._rng.uniform(0.5, 1.0)
        while True:
            self._changed.clear()
            is_told = self.format >= NEWS_FORMAT
            due_s = asked_s + (share * MEMBERS_INTERVAL_S if is_told else OLD_MEMBERS_INTERVAL_S)
            if loop.time() >= due_s or self._has_lost_member:
                await self._ask_for_members()
                asked_s = loop.time()
            elif self._missing():
                await asyncio.sleep(RECONNECT_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(SPARE_S * share):
                        while any(node.live for node in self._nodes) and not self._has_lost_member:
                            self._changed.clear()
                            await self._changed.wait()
                self.connections.open_all(self._missing())
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(due_s):
                        await self._changed.wait()

    def _missing(self) -> list[Node]:
        """Return the nodes to which even an idle client should connect."""
        nodes = self.nodes
        if self._wants_all or any(node.live for node in nodes):
            return [
                one for one in nodes if one.live is None and (self._wants_all or not one.number)
            ]
        return [one for one in nodes if one.opening] or self.connections.order()[:1]

    async def _ask_for_members(self) -> None:
        """Refresh the list of members. Only the leader's list removes any."""
        status = None if self._has_lost_member else await self.any_status()
        self._has_lost_member = False
        known = {one.number for one in self._nodes} - {0}
        if status is None or not status.leader or known - {one.node for one in status.members}:
            found = await self._ask_for_leader()
            self._leader = self._leader if self.leader else found

    def _suspect(self, node: Node, connection: RpcConnection) -> None:
        if node.checking is None and not self.connections.is_closed:
            node.checking = asyncio.create_task(self._check(node, connection), name="nokv-ping")

    async def _check(self, node: Node, connection: RpcConnection) -> None:
        """Close the connection to a silent node, unless it is only slow."""
        try:
            if await self._is_dead(node, connection):
                log.info("%s answers no ping: reconnecting", node.address)
                self.connections.rest(node)
                self.doubt(connection, Unavailable(f"{node.address} does not answer"))
                connection.abort()
        finally:
            node.checking, node.is_silent = None, False

    async def _is_dead(self, node: Node, connection: RpcConnection) -> bool:
        """Ping a node, and ask another one about it. Any answer counts, also to other calls."""
        heard_s = connection.heard_s

        async def is_silent() -> bool:
            await asyncio.sleep(0.001)  # if this process stood still, it first reads its sockets
            return connection.heard_s == heard_s and not connection.closed

        for number in range(1, PINGS_MAX + 1):
            if await is_silent():
                timeout_s = max(number * PING_TIMEOUT_S, connection.patience_s / 4)
                with suppress(NokvError):
                    await connection.call(Ping(), timeout_s=timeout_s)
            if not await is_silent():
                return False
            node.is_silent = True
            other = next(
                (one for one in self.connections.order() if one.number != node.number), None
            )
            if other is not None and (status := await self._status(other)) and await is_silent():
                if status.leader != node.number:
                    return True
                connection.give_up_reads()
        return await is_silent()


def _attempt(
    connection: RpcConnection, body: RequestBody, left_s: float
) -> Awaitable[ResponseBody]:
    """Send a request that the caller repeats if it times out."""
    return connection.call(body, timeout_s=min(left_s, connection.attempt_s(READ_ATTEMPT_S)))


def _no_answer(reasons: Mapping[str, str]) -> Unavailable:
    """Return the error for a read that no node answered, with each node's reason."""
    details = "; ".join(f"{address}: {reason}" for address, reason in reasons.items())
    return Unavailable(f"no node answered the read in time: {details or 'no node is connected'}")
