"""Administration of a cluster: its members, leader, clients and admin secret.

`nokv member` uses it, and programs can too. Each change goes to the leader and returns once it is
committed. It is safe to repeat a change.
"""

from __future__ import annotations

import asyncio
import copy
import secrets
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, Self

from nokv.client.arguments import checked_methods
from nokv.client.cluster.connected import (
    Answer,
    ClientList,
    ask_all,
    check_certificate_name,
    merged,
)
from nokv.client.cluster.node_routing import Router, in_shard, parse_cluster, waiting_log
from nokv.client.cluster.status import look_at
from nokv.errors import (
    ChangeRefused,
    DeadlineExceeded,
    InvalidArgument,
    NokvError,
    NotFound,
    NotReady,
    NotSupported,
    TokenRefused,
    Unavailable,
)
from nokv.types.admin_secrets import (
    AdminSecrets,
    BeginSecretChange,
    FinishSecretChange,
    GetAdminSecrets,
)
from nokv.types.certificates import (
    ListRevoked,
    Revocation,
    RevokeCertificate,
    RevokedReply,
    plain_serial,
)
from nokv.types.commands import Op
from nokv.types.formats import REVOKED_FORMAT, SECRET_FORMAT
from nokv.types.limits import UINT63_MAX
from nokv.types.shards import (
    MEMBERS_MAX,
    JoinShard,
    LeaveShard,
    ListedShard,
    ListPlaced,
    PlacedReply,
    ShardMember,
    node_of,
)
from nokv.types.tokens import hash_secret
from nokv.types.values import Caller
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import (
    PROTOCOL,
    AddMember,
    Hello,
    Member,
    MemberChanged,
    PeerStatus,
    PromoteMember,
    Query,
    RemoveMember,
    RequestBody,
    Role,
    Status,
    StatusReply,
    TransferLeadership,
    TrustState,
)
from nokv.wire.secret import CLUSTER_OF_SECRET
from nokv.wire.sessionless import proposal, result_of
from nokv.wire.tls import TlsFiles, connect_context

POLL_S: Final = 0.1
"""Pause between two checks of a learner that is catching up."""

HAND_OVER_S: Final = 10.0
"""How long a change is repeated that a new leader refuses."""

HAND_OVER_PAUSE_MAX_S: Final = 1.0
"""Longest pause between two attempts. Each attempt may block writes for an election timeout."""

CONNECT_S: Final = 10.0

REVOKE_S: Final = 2.0
"""How long a revocation waits for all processes to enforce it."""

REPORT_S: Final = 5.0
"""After this time, a wait logs its reason. Each further report takes twice as long."""


class _Waiting:
    """A wait with a time limit, which logs now and then what it waits for."""

    def __init__(self, timeout_s: float) -> None:
        self._began_s = asyncio.get_running_loop().time()
        self._timeout_s = timeout_s
        self._report_s = REPORT_S

    async def pause(self, reason: str) -> bool:
        """Pause before the next check. Return False if the time is over."""
        waited_s = asyncio.get_running_loop().time() - self._began_s
        if waited_s >= self._timeout_s:
            return False
        if waited_s >= self._report_s:
            self._report_s *= 2
            waiting_log.info("waiting for up to %g s: %s", self._timeout_s, reason)
        await asyncio.sleep(POLL_S)
        return True


@checked_methods
class Admin:
    """A connection for administration: `async with Admin(addresses, token) as admin:`.

    Args:
        addresses: `host:port` of some nodes, as for `connect`.
        token: the admin secret. Changes need it; `status` and `member` do not.
        timeout_s: limit for each answer of the leader, in seconds.
        tls: for all connections; None: unencrypted, whatever NOKV_TLS_* names.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        token: str = "",
        *,
        timeout_s: float = 30.0,
        tls: ssl.SSLContext | TlsFiles | None = None,
    ) -> None:
        if isinstance(tls, TlsFiles):
            tls = connect_context(tls)
        addresses = parse_cluster(addresses if isinstance(addresses, str) else ",".join(addresses))
        self._router = Router(addresses, agent="nokv admin", tls=tls, token=token.encode())
        self._timeout_s = timeout_s
        self._token = token
        self._tls = tls

    async def __aenter__(self) -> Self:
        """Connect. Raise Unavailable, WrongCluster or Forbidden if that fails."""
        try:
            await self._router.start(min(CONNECT_S, self._timeout_s))
        except BaseException:
            await self._router.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the connections."""
        await self._router.close()

    # ------------------------------------------------------------ looking

    async def status(self) -> StatusReply:
        """Return the leader's status, which includes the members and their progress."""
        return await self._router.leader_status(self._timeout_s)

    async def member(self, node: int) -> Member:
        """Return a member. Raise InvalidArgument if there is no such member."""
        members = (await self.status()).members
        for member in members:
            if member.node == node:
                return member
        numbers = ", ".join(str(member.node) for member in members)
        raise InvalidArgument(f"node {node} is not a member", hint=f"the members are {numbers}")

    # ------------------------------------------------------------ changing

    async def add(self, node: int, incarnation: int, peer: str, rpc: str) -> None:
        """Add a node as a learner. May raise ChangeRefused, InvalidArgument or Forbidden."""
        await self._change(AddMember(node, incarnation, peer, rpc))

    async def check_new(self, node: int, incarnation: int, rpc: str) -> None:
        """Raise ChangeRefused if something else than this node answers at `rpc`.

        No answer is no error: the node may start later.
        """
        try:
            status = await self._status_at(rpc, 0)
        except NotReady:  # its join file has an earlier admin secret
            return
        except Unavailable as error:
            if error.own_hint:  # something listens there
                hint = "check that --rpc is the new node's address for clients"
                raise ChangeRefused(error.message, hint=hint) from None
            return
        if status.node != node or status.incarnation not in {0, incarnation}:
            message = f"{rpc} is node {status.node} with incarnation {status.incarnation}"
            raise ChangeRefused(message, hint="use the values that nokv init --join printed")

    async def check_learner(self, node: int, timeout_s: float) -> None:
        """Raise ChangeRefused if a learner runs, but does not answer at its address for clients.

        As a voter it could become a leader that no client finds. Wait up to `timeout_s` seconds
        for the leader to reach it; if it does not, `promote` refuses the learner.
        """
        waiting = _Waiting(timeout_s)
        while not (member := await self.member(node)).voter:
            peers = (await self.status()).peers
            if any(peer.node == node and peer.connected for peer in peers):
                await self._check_address(member)
                return
            if not await waiting.pause(_not_caught_up(node, None)):
                return

    async def _check_address(self, member: Member) -> None:
        starting = _Waiting(min(CONNECT_S, self._timeout_s))
        while True:
            try:
                other = (await self._status_at(member.rpc, 0)).node
            except (Unavailable, NotReady) as error:
                reason = error.message
            else:
                if other == member.node:
                    return
                reason = f"node {other} answers there"
            if not await starting.pause(reason):
                message = f"node {member.node} runs, but not at {member.rpc}: {reason}"
                hint = "open that port; or remove the learner, and add a node with the right --rpc"
                raise ChangeRefused(message, hint=hint)

    async def promote(self, node: int) -> None:
        """Make a learner a voter. Raise ChangeRefused if it has not caught up."""
        await self._change(PromoteMember(node))

    async def wait_and_promote(self, node: int, timeout_s: float) -> None:
        """Wait until a learner has caught up, then make it a voter.

        Raises:
            ChangeRefused: the group has its maximum number of voters.
            DeadlineExceeded: the learner did not catch up within `timeout_s` seconds. It remains a
                learner; call this again to continue.
        """
        waiting = _Waiting(timeout_s)
        while True:
            status = await self.status()
            voters = {member.node for member in status.members if member.voter}
            if node in voters:
                return
            peer = next((peer for peer in status.peers if peer.node == node), None)
            reason = _not_caught_up(node, peer)
            if not reason:
                try:
                    await self.promote(node)
                except ChangeRefused as error:
                    if len(voters) >= MEMBERS_MAX:
                        raise
                    reason = error.message
                else:
                    return
            if not await waiting.pause(reason):
                message = f"node {node} did not become a voter within {timeout_s:g} s: {reason}"
                hint = "check that it runs at the given addresses: nokv member list"
                raise DeadlineExceeded(message, hint=hint)

    async def remove(self, node: int) -> None:
        """Remove a member permanently.

        A leader transfers leadership first. May raise ChangeRefused.
        """
        leads = (await self.status()).node == node
        if leads:
            await self.transfer()
        await self._insist(RemoveMember(node), lambda _: leads)

    async def transfer(self, node: int = 0) -> int:
        """Transfer leadership to a voter (0: the best one) and return the new leader.

        Raises:
            ChangeRefused: the node is not a voter, there is no other voter, or none could take
                over.
        """
        return await self._insist(
            TransferLeadership(node), lambda status: _may_take_over(node, status)
        )

    async def trust(self, node: int) -> None:
        """End a tie or a quarantine: a voter leads, and the others take its state one by one.

        What only their states have is lost. It returns before they are done.

        Raises:
            ChangeRefused: the node is no voter, its state cannot be read, or it is damaged while
                a majority is intact.
        """
        seen = await look_at(self._router)
        found = {one.status.node: one.status for one in seen if one.status is not None}
        _check_trust(node, found)
        connection = await self._router.connection(self._router.find_node(node))
        while True:
            with suppress(DeadlineExceeded):  # the scan of a large state goes on
                await connection.call(TrustState(), timeout_s=self._timeout_s)
                break
        await self.transfer(node)

    async def _insist(self, change: RequestBody, may_help: Callable[[StatusReply], bool]) -> int:
        """Repeat a refused change for up to HAND_OVER_S, as long as time may help.

        A newly elected leader may not be connected to the other nodes yet.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + HAND_OVER_S
        pause_s = POLL_S
        while True:
            try:
                return await self._change(change)
            except ChangeRefused:
                if loop.time() >= end or not may_help(await self.status()):
                    raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, HAND_OVER_PAUSE_MAX_S)

    # ------------------------------------------------------------ clients

    async def clients(self) -> ClientList:
        """Return the clients of all nodes, shards and signers. It needs the admin secret."""
        return merged(await self._ask_all())

    async def revoke_certificate(self, name: str, *, serial: str = "") -> tuple[str, ...]:
        """Refuse a client's certificates for ever, and end their connections on all shards.

        Return the processes that have not confirmed it within two seconds, each with the reason.
        They refuse the client once their node has caught up with shard 0.

        Args:
            name: the client's name, or the URI in its certificate. A name that is probably
                mistyped is refused, unless it is written as `client/NAME`.
            serial: the hexadecimal serial number of one certificate. Without it, all certificates
                with this name are revoked, including future ones.

        Raises:
            InvalidArgument: it is the certificate of a node, of another cluster, or of this
                connection.
            NotSupported: some nodes run an older version.
        """
        status = await self.status()
        is_exact = "/" in name
        name = name.removeprefix(f"nokv://{status.cluster}/").removeprefix("client/")
        if name.startswith("nokv://"):
            raise InvalidArgument("{!r} is not of cluster {}", name, status.cluster)
        if name.startswith("node/"):
            hint = "if its key has leaked, switch to a new certificate authority"
            raise InvalidArgument("a node's certificate cannot be revoked", hint=hint)
        if not (name + serial).isascii():
            raise InvalidArgument("a name and a serial number have only ASCII characters")
        if status.format < REVOKED_FORMAT:
            message = "this cluster is too old to revoke certificates"
            raise NotSupported(message, hint="upgrade all nodes")
        if not is_exact:
            check_certificate_name(name, (await self.clients()).clients)
        await self._run(RevokeCertificate(name, plain_serial(serial)))
        count = len(await self.revoked_certificates())
        return await self._unconfirmed(lambda one: one.revoked < count)

    async def revoked_certificates(self) -> tuple[Revocation, ...]:
        """Return the revocations, oldest first. It needs the admin secret."""
        found: tuple[Revocation, ...] = ()
        more = (await self.status()).format >= REVOKED_FORMAT
        while more:
            query = Query(Caller(), ListRevoked(len(found)))
            page = expect((await self._router.query(query, self._timeout_s)).value, RevokedReply)
            found, more = found + page.rows, bool(page.rows)
        return found

    async def _ask_all(self, after: int = 0) -> list[Answer]:
        addresses = ",".join(node.address for node in self._router.nodes)
        return await ask_all(addresses, self._router.cluster, self._token, self._router.tls, after)

    async def _unconfirmed(self, is_late: Callable[[Answer], bool]) -> tuple[str, ...]:
        """Wait until all processes that answer enforce a change. Return the others."""
        waiting = _Waiting(REVOKE_S)
        while True:
            late = list(filter(is_late, await self._ask_all(UINT63_MAX)))
            if all(one.error for one in late) or not await waiting.pause("some nodes are behind"):
                return tuple(f"{one.place}: {one.error or 'it is behind'}" for one in late)

    # ------------------------------------------------------------ the admin secret

    async def begin_secret_change(self) -> str:
        """Create and return a new admin secret, which this connection uses from now on.

        The old one works too, until `finish_secret_change`. The new secret of an earlier,
        unfinished change ends.

        Raises:
            NotSupported: some nodes run an older version.
            PredicateFailed: another client has changed the secret meanwhile.
        """
        known, secret = await self._admin_secrets(), secrets.token_hex(32)
        current = known.digests[-1] if known.digests else hash_secret(self._token)
        with suppress(TokenRefused):  # this connection may have the secret that ends
            await self._run(BeginSecretChange(known.step, current, hash_secret(secret)))
        addresses = [node.address for node in self._router.nodes]
        await self._router.close()
        if cluster := CLUSTER_OF_SECRET.get(self._token.encode()):
            CLUSTER_OF_SECRET[secret.encode()] = cluster
        self._token = secret
        self._router = Router(addresses, agent="nokv admin", tls=self._tls, token=secret.encode())
        await self.__aenter__()
        await self._deliver_secret((await self.status()).members)
        return secret

    async def finish_secret_change(self) -> tuple[str, ...]:
        """Make the secret of this connection the only one, and end the old one's connections.

        Return the processes that have not confirmed it within two seconds, each with the reason.
        They accept no new operator until their node has caught up with shard 0.

        Raises:
            ChangeRefused: no change has begun, this connection has the old secret, or too few nodes
                have stored the new one. That takes a majority, and without TLS all nodes.
            PredicateFailed: another client has changed the secret meanwhile.
        """
        known = await self._admin_secrets()
        if not known.step:
            raise ChangeRefused("no change of the admin secret has begun", hint="nokv token rotate")
        if known.pending:
            if known.pending != hash_secret(self._token):
                message = "only the new admin secret can finish its change, and this is the old one"
                hint = "put the new one into NOKV_TOKEN, or begin again: nokv token rotate"
                raise ChangeRefused(message, hint=hint)
            await self._await_stored()
            await self._run(FinishSecretChange(known.step, known.pending))
        step = known.step + bool(known.pending)
        return await self._unconfirmed(lambda one: one.secret_step < step)

    async def _admin_secrets(self) -> AdminSecrets:
        if (await self.status()).format < SECRET_FORMAT:
            message = "this cluster is too old to replace its admin secret"
            raise NotSupported(message, hint="upgrade all nodes")
        reply = await self._router.query(Query(Caller(), GetAdminSecrets()), self._timeout_s)
        return expect(reply.value, AdminSecrets)

    async def _await_stored(self) -> None:
        """Raise ChangeRefused unless the new secret can reach every node after any failure."""
        waiting = _Waiting(min(CONNECT_S, self._timeout_s))
        while True:
            members = (await self.status()).members
            failed = await self._deliver_secret(members)
            voters = {member.node for member in members if member.voter}
            if not failed or (self._tls and 2 * len(voters - failed.keys()) > len(voters)):
                return
            reasons = "; ".join(f"node {node}: {why}" for node, why in sorted(failed.items()))
            if not await waiting.pause(reasons):
                message = (
                    f"the old admin secret still works, because nodes lack the new one: {reasons}"
                )
                hint = "start or remove those nodes, then run: nokv token rotate --finish"
                raise ChangeRefused(message, hint=hint)

    async def _deliver_secret(self, members: Sequence[Member]) -> dict[int, str]:
        """Greet the members, which store a new secret before they answer. Return the failures."""
        failed = {}

        async def greet(member: Member) -> None:
            try:
                if (other := (await self._status_at(member.rpc, 0)).node) != member.node:
                    failed[member.node] = f"node {other} answers at its address"
            except NokvError as error:
                failed[member.node] = error.message

        await asyncio.gather(*map(greet, members))
        return failed

    # ------------------------------------------------------------ further shards

    async def shards(self) -> tuple[ListedShard, ...]:
        """Return the volume's further shards, with the nodes that have a part of them."""
        if not (await self.status()).sharded:
            return ()
        reply = await self._router.query(Query(Caller(), ListPlaced()), self._timeout_s)
        return expect(reply.value, PlacedReply).shards

    async def shards_on(self, node: int) -> list[int]:
        """Return the further shards of which a node has a part."""
        found = await self.shards()
        return [one.number for one in found if node in {node_of(m.node) for m in one.members}]

    @asynccontextmanager
    async def of_shard(self, shard: int) -> AsyncIterator[Admin]:
        """Connect to a shard's group, to look at its members or hand leadership over.

        `join` and `leave` change the members of a further shard. Raises NotFound.
        """
        if not shard:
            yield self
            return
        if all(one.number != shard for one in await self.shards()):
            message = f"the volume has no shard {shard}"
            raise NotFound(message, hint="list them: nokv shard list")
        admin: Admin = copy.copy(self)
        admin._router = self._router.beside(shard)
        try:
            async with admin:
                yield admin
        except NokvError as error:
            raise in_shard(shard, error) from error.__cause__

    async def join(self, node: int, shard: int, timeout_s: float) -> None:
        """Give a member of the cluster a part of a further shard, and make it a voter there.

        Raises:
            InvalidArgument: the node is not a member of the cluster.
            DeadlineExceeded: it did not catch up within `timeout_s` seconds. Call this again to
                continue.
        """
        member = await self.member(node)
        async with self.of_shard(shard) as group:  # it answers, so its first members have begun
            if all(other.node != node for other in (await group.status()).members):
                try:
                    await self._add_part(group, member, shard, timeout_s)
                except ChangeRefused:
                    # The group has removed this part, and then the client that asked for it died.
                    await self._run(LeaveShard(shard, node))
                    await self._add_part(group, member, shard, timeout_s)
            await group.wait_and_promote(node, timeout_s)

    async def leave(self, node: int, shard: int) -> None:
        """Remove a node from a further shard's group, and let it delete its part.

        May raise ChangeRefused.
        """
        async with self.of_shard(shard) as group:
            await group.remove(node)
        await self._run(LeaveShard(shard, node))

    async def _add_part(self, group: Admin, node: Member, shard: int, timeout_s: float) -> None:
        """Let a node begin its part of a shard, and the group add it as a learner."""
        await self._run(JoinShard(shard, ShardMember(node.node, node.peer, node.rpc)))
        part = await self._new_part(node, shard, timeout_s)
        await group.add(part.member, part.incarnation, node.peer, node.rpc)

    async def _new_part(self, node: Member, shard: int, timeout_s: float) -> StatusReply:
        """Return the status of a node's part of a shard, once the node has begun it."""
        waiting = _Waiting(timeout_s)
        while True:
            try:
                status = await self._status_at(node.rpc, shard)
                if status.member == await self._number_of(node.node, shard):
                    return status
                reason = f"node {node.node} still has its former part"
            except (Unavailable, NotReady) as error:
                reason = f"node {node.node} has not started its part yet: {error.message}"
            if not await waiting.pause(reason):
                message = f"gave up after {timeout_s:g} s: {reason}"
                raise DeadlineExceeded(message, hint="check that it runs: nokv status")

    async def _status_at(self, address: str, shard: int) -> StatusReply:
        hello = Hello(PROTOCOL, role=Role.ADMIN, token=self._token.encode(), agent="nokv admin")
        connection = await RpcConnection.connect(address, hello, shard=shard, tls=self._tls)
        try:
            status = await connection.call(Status(), timeout_s=self._timeout_s)
        finally:
            await connection.close()
        return expect(status, StatusReply)

    async def _number_of(self, node: int, shard: int) -> int:
        for one in await self.shards():
            for member in one.members:
                if one.number == shard and node_of(member.node) == node:
                    return member.node
        message = f"node {node} has just left shard {shard}"
        raise NotFound(message, hint="try again")

    async def _run(self, op: Op) -> None:
        result_of(await self._router.call_leader(proposal(op), self._timeout_s))

    async def _change(self, change: RequestBody) -> int:
        return expect(await self._router.call_leader(change, self._timeout_s), MemberChanged).node


def _check_trust(node: int, found: Mapping[int, StatusReply]) -> None:
    """Raise ChangeRefused unless a node's state may replace the others."""
    if node not in found:
        raise ChangeRefused(f"node {node} is no member, or does not answer", hint="see nokv status")
    if any(one.health is None for one in found.values()):
        raise ChangeRefused("a node runs an older build", hint="finish the upgrade first")
    voters = {one.node for one in found[node].members if one.voter}
    if voters and node not in voters:
        raise ChangeRefused(f"node {node} is not a voter", hint="trust a voter")
    healths = {n: one.health for n, one in found.items() if one.health and n in voters}
    intact = sorted(n for n, one in healths.items() if not (one.damage or one.tie))
    if node not in intact and len(intact) > len(voters) // 2:
        message = f"the state of node {node} is damaged, and a majority of the voters is intact"
        raise ChangeRefused(message, hint=f"trust one of them: nokv member trust {intact[0]}")


def _may_take_over(node: int, status: StatusReply) -> bool:
    """Return whether the requested voter exists; 0: any voter except the leader."""
    voters = {member.node for member in status.members if member.voter}
    return node in voters if node else bool(voters - {status.node})


def _not_caught_up(node: int, peer: PeerStatus | None) -> str:
    if peer is None or not peer.connected:
        return f"the leader cannot reach node {node}"
    if not peer.match_index:
        return f"node {node} has not acknowledged any entries yet"
    return ""
