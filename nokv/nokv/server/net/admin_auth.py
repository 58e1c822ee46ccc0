"""Admits connections with the admin secret, and ends them when their secret is replaced.

A node may have missed a change. So it *confirms* each operator's connection once, with a
linearizable read of shard 0. Before that, the connection can at most diagnose an outage.

A hello with a new secret is also how that secret reaches a node: shard 0's process stores it in the
keyring before it answers. The other processes follow that file.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from nokv.errors import (
    ChangeRefused,
    DataDirectoryError,
    Forbidden,
    NokvError,
    NotReady,
    TokenRefused,
)
from nokv.objects.read_tickets import Sealer
from nokv.server.datadir import KEYRING_FILE, NodeFile
from nokv.server.keyring import read_keyring, write_keyring
from nokv.types.admin_secrets import AdminSecrets, BeginSecretChange, FinishSecretChange
from nokv.types.shards import ListPlaced
from nokv.types.tokens import hash_secret
from nokv.wire.clients import ListClients
from nokv.wire.rpc import Hello, Ping, Query, RequestBody, Role, Status

log = logging.getLogger("nokv.rpc")

LOOK_S: Final = 0.5
"""How often the file is checked, or a failed write is repeated."""

CONFIRM_S: Final = 1.3
"""How long a confirmation waits for shard 0. Clients wait two seconds for a hello."""


class Operator(Protocol):
    """A connection that has shown an admin secret (`nokv.server.net.rpc.Connection`)."""

    def confirmed(self) -> None:
        """Continue with the hello or request that has waited."""
        ...

    def dismiss(self, error: NokvError) -> None:
        """Send an error and close the connection."""
        ...


class AdminAuth:
    """The keyring of one process, and the connections that depend on it.

    Args:
        ask: reads the record from shard 0, linearizably.
        is_writer: whether this is the process of shard 0.
        has_tls: without TLS, a change finishes only after every node has stored the new secret. So
            a node that knows of no change needs no confirmation.
    """

    def __init__(
        self,
        data_dir: Path,
        identity: NodeFile,
        ask: Callable[[], Awaitable[AdminSecrets]],
        *,
        is_writer: bool,
        has_tls: bool,
    ) -> None:
        self.keyring = self._saved = read_keyring(data_dir, identity)
        self.on_change: Callable[[], None] = lambda: None
        self.is_behind: Callable[[], bool] = lambda: False
        """Returns whether the process has a state from before its start, and has not caught up."""
        self._data_dir = data_dir
        self._identity = identity
        self._ask = ask
        self._is_writer = is_writer
        self.has_tls = has_tls
        self._hellos: dict[Operator, Hello] = {}
        self._unconfirmed: set[Operator] = set()
        self._waiting: dict[Operator, None] = {}
        self._confirming: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._loaded: object = None
        """Identifies the version of the file that was last read."""
        self._is_failing = False

    # ------------------------------------------------------------ connections

    def enter(self, peer: Operator, hello: Hello, *, has_certificate: bool) -> bool:
        """Return whether a hello may be answered now. Otherwise the peer is called later.

        Raises Forbidden or NotReady if the secret is certainly not valid.
        """
        self._sync()
        keyring, digest = self.keyring, _digest(hello)
        is_worker = hello.role == Role.WORKER
        if (is_worker or keyring.is_known(digest)) and (error := self._refusal(hello)):
            raise error
        self._hellos[peer] = hello
        if is_worker:
            return True
        is_held = digest in self._saved.held
        if is_held and not (self.has_tls or keyring.record.pending):
            return True
        self._unconfirmed.add(peer)
        if is_held and (has_certificate or not self.is_behind()):
            return True
        self._confirm(peer)
        return False

    def may_send(self, peer: Operator, body: RequestBody) -> bool:
        """Return whether a request may run now. Otherwise the peer is called later."""
        if peer not in self._unconfirmed or isinstance(body, Ping | Status):
            return True
        asked = body.read if isinstance(body, Query) else body
        if isinstance(asked, ListClients | ListPlaced) and not self.is_behind():
            return True  # for `nokv status`
        self._confirm(peer)
        return False

    def leave(self, peer: Operator) -> None:
        """Forget a connection that has ended."""
        self._hellos.pop(peer, None)
        self._unconfirmed.discard(peer)
        self._waiting.pop(peer, None)

    def sealer(self, digest: bytes) -> Sealer | None:
        """Return the sealer of a token's tickets, or None if the node lacks its secret."""
        if self.keyring.sealing(digest) is None:
            self._sync()
        secret = self.keyring.sealing(digest)
        return None if secret is None else Sealer(secret)

    def _refusal(self, hello: Hello, *, was_valid: bool = False) -> NokvError | None:
        keyring, digest, is_worker = self.keyring, _digest(hello), hello.role == Role.WORKER
        if keyring.is_valid(digest) or (is_worker and digest == hash_secret(keyring.current)):
            return None
        if was_valid or keyring.is_known(digest):
            message = "the admin secret was replaced"
            if is_worker:  # it reads the keyring again
                return NotReady(message)
            return TokenRefused(message, hint="print the new one on a node: nokv token admin")
        message = "the admin secret or token is wrong: mistyped, or of another cluster"
        hint = (
            "correct or unset NOKV_TOKEN and NOKV_TOKEN_FILE; without them, name the settings of"
            " a node of this cluster: --config /etc/nokv/node.toml,"
            " or DIR/node-1/node.toml after nokv up --dir DIR; to reach the cluster of"
            " --config instead, unset NOKV_CLUSTER"
        )
        return Forbidden(message, hint=hint)

    # ------------------------------------------------------------ confirmation

    def _confirm(self, peer: Operator) -> None:
        self._waiting[peer] = None
        if self._confirming is None or self._confirming.done():
            self._confirming = asyncio.create_task(self._confirm_all(), name="admins-confirm")

    async def _confirm_all(self) -> None:
        """Ask one question at a time, which all connections that have waited for it share."""
        while asked := list(self._waiting):
            try:
                async with asyncio.timeout(CONFIRM_S):
                    record = await self._ask()
            except NokvError, TimeoutError:
                message = "this node cannot check the admin secret until it reaches a leader"
                for peer in list(self._waiting):
                    peer.dismiss(NotReady(message))
                continue
            asked = [peer for peer in asked if peer in self._waiting]
            self.learn(record, [_secret(self._hellos[peer]) for peer in asked])
            for peer in asked:
                self._decide(peer)

    def _decide(self, peer: Operator) -> None:
        hello, pending = self._hellos[peer], self.keyring.record.pending
        if error := self._refusal(hello):
            peer.dismiss(error)
        elif self._is_writer and _digest(hello) == pending and pending not in self._saved.held:
            peer.dismiss(NotReady("this node cannot store the new admin secret"))
        else:
            del self._waiting[peer]
            self._unconfirmed.remove(peer)
            peer.confirmed()

    # ------------------------------------------------------------ the keyring

    def check_change(self, op: BeginSecretChange | FinishSecretChange) -> None:
        """Raise an error if the leader must not propose a command."""
        step = self.keyring.record.step
        if op.step > step:  # or the old secret could begin a change behind the entry that ends it
            raise NotReady("the last change of the admin secret is not applied yet")
        in_force = op.current if isinstance(op, BeginSecretChange) else op.new
        if op.step == step and in_force not in self._saved.held:
            message = "the leader lacks the admin secret that would be in force"
            raise ChangeRefused(message, hint="begin again: nokv token rotate")

    def learn(self, record: AdminSecrets, secrets: Iterable[str] = ()) -> None:
        """Enforce a committed record, unless it is an older one, and keep the secrets it names."""
        before, self.keyring = self.keyring, self.keyring.merged(record, secrets)
        if self.keyring is before:
            return
        self._sync()
        if self._is_writer and (now := self.keyring.record) != before.record:
            log.info("a second admin secret is valid" if now.pending else "the admin secret is new")
        for peer, hello in list(self._hellos.items()):
            if peer in self._waiting or not (error := self._refusal(hello, was_valid=True)):
                continue
            if peer in self._unconfirmed and not self.keyring.is_known(_digest(hello)):
                error = NotReady("this node is catching up")  # a later record may name the secret
            peer.dismiss(error)
        self.on_change()

    def watch(self) -> None:
        """Keep the file and this process in step until `close`."""
        self._timer = asyncio.get_running_loop().call_later(LOOK_S, self.watch)
        self._sync()

    async def close(self) -> None:
        """Stop all timers and questions."""
        if self._timer is not None:
            self._timer.cancel()
        if self._confirming is not None:
            self._confirming.cancel()
            await asyncio.gather(self._confirming, return_exceptions=True)

    def _sync(self) -> None:
        """Save or load any news. After a failure, the process serves by the keyring that it has."""
        try:
            if not self._is_writer:
                self._load()
            elif self._saved is not self.keyring:
                write_keyring(self._data_dir, self._identity.cluster.cluster, self.keyring)
                self._saved = self.keyring
        except (DataDirectoryError, OSError) as error:
            if not self._is_failing:
                log.warning("a new admin secret does not reach all processes: %s", error)
            self._is_failing = True
        else:
            self._is_failing = False

    def _load(self) -> None:
        with suppress(FileNotFoundError):
            found = (self._data_dir / KEYRING_FILE).stat()
            if (stamp := (found.st_ino, found.st_size, found.st_mtime_ns)) != self._loaded:
                self._saved, self._loaded = read_keyring(self._data_dir, self._identity), stamp
                self.learn(self._saved.record, self._saved.held.values())


def _secret(hello: Hello) -> str:
    return hello.token.decode("utf-8", "replace")


def _digest(hello: Hello) -> bytes:
    return hash_secret(_secret(hello))
