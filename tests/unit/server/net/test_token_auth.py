"""Connections with tokens: admission, who may send what, and their end."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import get_args

import msgspec
import pytest
from tests.unit.client.loopback import Cluster, Fault, cluster
from tests.unit.wire.samples import sample

from nokv.client import AsyncClient
from nokv.errors import (
    ConfigError,
    Forbidden,
    InvalidArgument,
    NokvError,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    TokenRefused,
    TooLarge,
    UnknownSession,
)
from nokv.server.net import token_auth
from nokv.server.shard import access
from nokv.types.commands import Command, Mkdir, OpenSession, Symlink
from nokv.types.delegations import Delegate
from nokv.types.limits import COMMAND_BYTES_MAX
from nokv.types.reads import GetAttr
from nokv.types.tokens import (
    SECRET_PREFIX,
    GetTokens,
    ListTokens,
    Token,
    TokenLimits,
    TokensReply,
    hash_secret,
)
from nokv.types.values import At, Caller, Grant, Marks
from nokv.wire import rpc
from nokv.wire.codec import command_codec
from nokv.wire.connection import RpcConnection
from nokv.wire.secret import hello_with, token_from_environment

GRANTED = Caller(1000, 1000, grant=Grant(1 << 48, "agent", ()))


def in_loop(test: Callable[..., Coroutine[None, None, None]]) -> Callable[..., None]:
    """Let pytest run a coroutine function."""

    @functools.wraps(test)
    def run(**given: object) -> None:
        asyncio.run(asyncio.wait_for(test(**given), 120))

    return run


@asynccontextmanager
async def with_token(count: int = 1) -> AsyncIterator[tuple[Cluster, AsyncClient, str]]:
    """Yield a cluster, its operator, and the secret of the token `agent`, which may write /a/w."""
    async with cluster(count) as running, running.operator() as operator:
        await operator.mkdir("/a/hidden", parents=True)
        await operator.workspaces.create("/a/w")
        await operator.chown("/a/w", 1000, 100)
        made = await operator.tokens.create("agent", write="/a/w", user="1000:100", groups=[7])
        yield running, operator, made.secret


async def greeted(running: Cluster, secret: str) -> RpcConnection:
    hello = hello_with(secret.encode(), "", "test")
    return await RpcConnection.connect(running.nodes[0].address, hello, timeout_s=60)


@pytest.fixture(autouse=True)
def confirming_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Confirm tokens often, and trust them long, so that a busy machine changes nothing."""
    monkeypatch.setattr(token_auth, "CONFIRM_S", 0.05)
    monkeypatch.setattr(token_auth, "TRUST_S", 60.0)


# ---------------------------------------------------------------- who may send what


def test_every_request_has_its_senders() -> None:
    assert set(access.SENDERS) == set(get_args(rpc.RequestBody))


@pytest.mark.parametrize("kind", get_args(rpc.RequestBody))
def test_a_request_needs_its_sender(kind: type, monkeypatch: pytest.MonkeyPatch) -> None:
    def passes(role: int, caller: Caller | None = None) -> bool:
        try:
            access.allowed(body, role, caller)
        except Forbidden:
            return False
        return True

    body = sample(kind)
    if hasattr(body, "caller"):
        body = msgspec.structs.replace(body, caller=Caller())
    roles = rpc.Role.CLIENT, rpc.Role.ADMIN, rpc.Role.WORKER
    found = [passes(rpc.Role.CLIENT, GRANTED), *map(passes, roles)]
    assert found == [sender >= access.SENDERS[kind] for sender in access.Sender]
    monkeypatch.delitem(access.SENDERS, kind)
    assert not passes(rpc.Role.WORKER)


def test_only_operators_read_tokens_and_nobody_states_a_grant() -> None:
    for read in (GetTokens(()), ListTokens()):
        query = rpc.Query(Caller(), read)
        assert access.allowed(query, rpc.Role.ADMIN, None) == query
        for caller in (None, GRANTED):
            with pytest.raises(Forbidden):
                access.allowed(query, rpc.Role.CLIENT, caller)
    for body in (rpc.Query(GRANTED, GetAttr(At())), rpc.OpenWatch(GRANTED, At(), 1 << 20)):
        with pytest.raises(Forbidden):
            access.allowed(body, rpc.Role.ADMIN, None)


def test_a_status_for_a_token_has_no_texts() -> None:
    texts = dict.fromkeys(("not_ready", "problem", "warning"), "/var/secret")
    member = rpc.Member(1, 1, True, "/var/secret", "a:1", "/var/secret")
    status = msgspec.structs.replace(sample(rpc.StatusReply), members=(member,), **texts)
    shown = access.public_status(status)
    assert shown.not_ready
    assert shown.members[0].rpc == "a:1"
    assert b"secret" not in msgspec.msgpack.encode(shown)


def test_a_command_must_fit_with_its_grant() -> None:
    def command(size: int) -> Command:
        return Command(1, 1, 1, 0, Caller(), Symlink(At(), b"a", bytes(size)))

    rest = len(command_codec.encode(command(100_000))) - 100_000
    with pytest.raises(TooLarge):
        access.as_token(command(COMMAND_BYTES_MAX - rest), GRANTED)


@pytest.mark.parametrize("limit", [0, 256])
def test_a_token_cannot_choose_its_number_of_sessions(limit: int) -> None:
    command = Command(1, 0, 0, 0, Caller(), OpenSession(bytes(16), 10**9, 9999))
    assert access.as_token(command, GRANTED, limit)[0].op == OpenSession(bytes(16), 10**9, limit)


@in_loop
async def test_the_node_replaces_the_caller() -> None:
    async with with_token() as (running, operator, secret), running.connect(token=secret) as fs:
        caller = fs.core.caller
        assert (caller.uid, caller.gid, caller.groups) == (1000, 100, (7,))
        op = Mkdir(At(path=(b"a", b"w")), b"d", 0o755)
        await fs.core.propose(op, (), 20, Caller())
        assert (await operator.stat("/a/w/d")).uid == 1000
        with pytest.raises(FileNotFoundError):
            await fs.core.router.query(rpc.Query(Caller(), GetAttr(At(path=(b"a", b"hidden")))), 20)
        with pytest.raises(Forbidden):
            await operator.core.propose(op, (), 20, caller)
        with pytest.raises(UnknownSession):
            await fs.core.router.call_leader(
                rpc.Renew(Marks(await operator.session_id(), 99, 0, 0, ())), 20
            )


@in_loop
async def test_recalls_name_only_what_the_token_covers() -> None:
    async with with_token() as (running, operator, secret):
        running.recalls.limits_of = lambda _: TokenLimits(1)
        connection, other = await greeted(running, secret), await greeted(running, "")
        for number, path in enumerate(("/a/w", "/a/hidden")):
            attr = await operator.stat(path)
            running.internal(Delegate(attr.view, attr.inode, 5))
            cursor = running.machine.version
            waiting = asyncio.create_task(operator.mkdir(f"{path}/new"))
            while not running.machine.delegations.recalls:  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0)
            reply = await connection.call(rpc.PollRecalls(5, 2 * number, cursor))
            assert isinstance(reply, rpc.RecallsReply)
            assert reply.directories == (None if number else ((attr.view, attr.inode),))
            with pytest.raises(Forbidden):
                await other.call(rpc.PollRecalls(5, 99, reply.version))
            with pytest.raises(Overloaded):
                await connection.call(rpc.PollRecalls(6, 1, reply.version))
            running.recalls._blind_until_s = 0.0
            await connection.call(rpc.PollRecalls(5, 2 * number + 1, reply.version))
            await waiting
        await asyncio.gather(connection.close(), other.close())


# ---------------------------------------------------------------- admission


@in_loop
async def test_wrong_secrets_are_refused_and_not_repeated() -> None:
    async with with_token() as (running, _, secret):
        for wrong in (secret[:-1], SECRET_PREFIX, secret * 10):
            with pytest.raises(TokenRefused) as caught:
                await running.connect(token=wrong)
            assert secret[:20] not in f"{caught.value!r} {hello_with(wrong.encode(), '', '')}"
        with pytest.raises(InvalidArgument) as invalid:
            running.connect(token=secret.encode())
        assert SECRET_PREFIX not in str(invalid.value)
        assert (running.nodes[0].tokens.refused_total, running.nodes[0].tokens.in_use) == (3, 0)


@in_loop
async def test_a_node_may_require_a_token() -> None:
    async with with_token() as (running, _, secret):
        running.nodes[0].server.requires_auth = True
        with pytest.raises(TokenRefused):
            await running.connect()
        async with running.connect(token=secret) as fs, running.operator() as operator:
            assert await fs.listdir("/a") == ["w"]
            assert await operator.listdir("/a") == ["hidden", "w"]


@in_loop
async def test_a_token_has_a_limited_number_of_connections() -> None:
    async with with_token() as (running, _, secret), running.connect(token=secret):
        running.nodes[0].tokens.clients_max = 1
        with pytest.raises(Overloaded):
            await greeted(running, secret)


@in_loop
async def test_a_token_leaves_requests_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async with with_token() as (running, operator, secret):
        node, connection = running.nodes[0], await greeted(running, secret)
        monkeypatch.setattr(
            "nokv.server.net.admission.TOKEN_SHARE", node.server.config.requests_max // 2
        )
        for _ in range(3):
            await connection.call(rpc.Status())
        node.silent = True
        unanswered = []
        for body in (rpc.Propose(()), rpc.Status()):  # urgent requests have twice the room
            unanswered += [connection.send(body, timeout_s=60) for _ in range(2)]
            with pytest.raises(Overloaded):
                await connection.call(body)
        node.silent = False
        await operator.stat("/")
        await connection.close()
        await asyncio.gather(*unanswered, return_exceptions=True)


@in_loop
async def test_a_client_keeps_its_token_from_plain_networks_and_old_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with with_token() as (running, _, secret):
        with monkeypatch.context() as patch:
            patch.setattr("nokv.wire.connection.is_loopback", lambda _: False)
            with pytest.raises(Forbidden):
                await running.connect(token=secret)
        assert not running.token_reads
        monkeypatch.setattr("nokv.server.net.rpc.is_scoped", lambda _: False)
        with pytest.raises(Forbidden):
            await running.connect(token=secret)


class Holder:
    def __init__(self, gate: token_auth.Tokens, secret: str) -> None:
        self.events: asyncio.Queue[token_auth.Use | NokvError] = asyncio.Queue()
        self.dismiss = self.suspend = self.events.put_nowait
        gate.enter(self, secret.encode())

    def admit(self, use: token_auth.Use, caller: Caller, _sealed_by: bytes) -> None:
        assert caller == use.token.caller
        self.events.put_nowait(use)


@in_loop
async def test_hellos_share_a_read_and_an_unconfirmed_token_is_not_refused() -> None:
    digest, asked, now_s = hash_secret("right"), list[int](), 0.0
    token = Token("agent", digest, 1, 1, (), (), 0, 0)
    same_id = msgspec.structs.replace(token, digest=hash_secret("near")[:6] + bytes(26))

    async def ask(ids: tuple[int, ...]) -> TokensReply:
        asked.append(len(ids))
        if now_s:
            raise NotReady("no leader")
        return TokensReply((token, same_id), 1)

    gate = token_auth.Tokens(ask, lambda: now_s)
    right, *wrong = (Holder(gate, one) for one in ("right", "near", *map(str, range(98))))
    assert isinstance(await right.events.get(), token_auth.Use)
    assert {type(one.events.get_nowait()) for one in wrong} == {TokenRefused}
    assert asked == [100]
    for later_s, in_use in ((token_auth.TRUST_S, 1), (token_auth.SUSPENDED_S, 0)):
        now_s += later_s
        gate._end_lapsed()
        assert isinstance(right.events.get_nowait(), NotReady)
        assert gate.in_use == in_use
    assert isinstance(await Holder(gate, "right").events.get(), NotReady)
    assert (gate.in_use, gate.refused_total, gate.unconfirmed_total) == (0, 99, 2)
    await gate.close()


# ---------------------------------------------------------------- the end


@in_loop
async def test_all_that_a_client_does_ends_with_its_token() -> None:
    async with with_token(3) as (running, operator, secret), running.connect(token=secret) as fs:
        await fs.mkdir("/a/w/before")
        await fs.create("/a/w/lock")
        await operator.lock("/a/w/lock").acquire()
        locking = asyncio.create_task(fs.lock("/a/w/lock").acquire())
        while not fs.core.session_now.lock_waits._waits:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0)
        running.faults, watch = [Fault.HOLD], await fs.watch("/a/w").open()
        unanswered = asyncio.create_task(fs.mkdir("/a/w/sent"))
        await watch.take()
        await operator.tokens.revoke("agent")
        for waiting in (watch.take(), locking):
            with pytest.raises(TokenRefused):
                await waiting
        with pytest.raises(OutcomeUnknown):
            await unanswered
        for call in (fs.stat("/a/w"), fs.mkdir("/a/w/x"), fs.write_bytes("/a/w/f", bytes(9999))):
            with pytest.raises(TokenRefused):
                await call
        with pytest.raises(TokenRefused):
            await running.connect(token=secret)


# ---------------------------------------------------------------- the environment


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ["nokvt_a-b", "nokvt_a-b\n", ' "nokvt_a-b"\r\n'])
def test_a_token_comes_from_a_variable_or_a_file(text: str, encoding: str, tmp_path: Path) -> None:
    (tmp_path / "token").write_bytes(text.encode(encoding))
    assert token_from_environment({"NOKV_TOKEN_FILE": str(tmp_path / "token")}) == "nokvt_a-b"
    assert token_from_environment({"NOKV_TOKEN": text, "NOKV_TOKEN_FILE": ""}) == "nokvt_a-b"


def test_a_variable_without_a_token_is_an_error(tmp_path: Path) -> None:
    assert not token_from_environment({})
    (tmp_path / "empty").write_text("\n")
    for environ in (
        {"NOKV_TOKEN": ""},
        {"NOKV_TOKEN": "nokvt_secret and more"},
        {"NOKV_TOKEN": "nokvt_secret", "NOKV_TOKEN_FILE": str(tmp_path / "empty")},
        *({"NOKV_TOKEN_FILE": str(one)} for one in ("", "nokvt_secret", tmp_path)),
        *({"NOKV_TOKEN_FILE": str(tmp_path / name)} for name in ("empty", "missing")),
    ):
        with pytest.raises(ConfigError) as caught:
            token_from_environment(environ)
        assert "nokvt_secret" not in str(caught.value)


@in_loop
async def test_news_wait_until_the_token_is_proven() -> None:
    async with with_token() as (running, _, secret):
        node = running.nodes[0]
        news = msgspec.structs.replace(node.hello(rpc.Hello(rpc.PROTOCOL)), leader="new:1")

        async def ask(ids: tuple[int, ...]) -> TokensReply:
            for one in node.server.connections:
                if not one.greeted:
                    one.announce(news)
            return await running.read_tokens(ids)

        node.tokens._ask = ask
        connection = await greeted(running, secret)
        await connection.close()
        assert (connection.news, connection.leader) == (None, "new:1")
