"""A client outlives its token: the token is extended, or its file gets another one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from tests import waiting
from tests.unit.client.loopback import Cluster, Fault
from tests.unit.server.net.test_token_auth import confirming_often, greeted, in_loop, with_token

from nokv.client import AsyncClient
from nokv.client.cluster import token_renewal
from nokv.errors import Forbidden, InvalidArgument, NotFound, TokenRefused
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.types.limits import RENEW_EXPIRED_NS, RENEW_REVOKED_NS, TOKEN_KEEP_NS
from nokv.types.tokens import TokenLimits
from nokv.types.views import ExpireSnapshots
from nokv.wire.secret import TokenFile, find_token

__all__ = ["confirming_often"]

DAY_NS = 86_400 * 10**9

until = partial(waiting.async_until, pause_s=0.002)


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(token_renewal, "LOOK_S", 0.005)
    monkeypatch.setattr(token_renewal, "PATIENCE_S", 60.0)
    monkeypatch.setenv("NOKV_TOKEN_FILE", str(tmp_path / "token"))
    return tmp_path / "token"


class Job(NamedTuple):
    running: Cluster
    operator: AsyncClient
    fs: AsyncClient
    file: Path
    first: str

    async def create(self, name: str, **other: Any) -> str:
        rights: dict[str, Any] = {"write": "/a/w", "user": "1000:100", "groups": [7]}
        return (await self.operator.tokens.create(name, **rights | other)).secret

    async def change_to(self, secret: str) -> None:
        self.file.write_text(f"\ufeff{secret}\r\n")
        await until(lambda: self.fs.core.router.credential.secret.startswith(secret.encode()))

    async def refused(self) -> None:
        await until(lambda: self.fs.core.router.credential.is_refused)

    def let_pass(self, ns: int) -> None:
        self.running.cluster_ns += ns
        self.running.internal(ExpireSnapshots(1))


@asynccontextmanager
async def job_with(file: Path) -> AsyncIterator[Job]:
    async with with_token() as (running, operator, secret):
        await asyncio.to_thread(file.write_text, secret)
        async with running.connect() as fs:
            yield Job(running, operator, fs, file, secret)


@pytest.mark.parametrize("order", ["in time", "after the expiry", "after the revocation"])
@in_loop
async def test_all_that_is_under_way_goes_on(file: Path, order: str) -> None:
    async with job_with(file) as job:
        fs = job.fs
        await fs.write_bytes("/a/w/log", b"")
        session, second = await fs.session_id(), await job.create("next", expires_s=None)
        async with fs.watch("/a/w") as watch, fs.lock("/a/w/log"):
            async with fs.open("/a/w/big", "wb") as writer:
                await writer.write(bytes(5 << 20))
                await fs.write_bytes("/a/w/object", bytes(10_000))
                job.running.arrived.clear()
                job.running.faults = [Fault.DROP_AFTER]
                appending = asyncio.create_task(fs.append("/a/w/log", b"once"))
                await job.running.arrived.wait()
                if order == "in time":
                    await job.change_to(second)
                if order == "after the revocation":
                    await job.operator.tokens.revoke("agent")
                else:
                    job.let_pass(DAY_NS)
                if order != "in time":
                    await job.refused()
                    await job.change_to(second)
                await appending
            assert [(await anext(watch)).by for _ in range(3)] == ["agent", "agent", "next"]
        assert await fs.session_id() == session
        assert await fs.read("/a/w/log") == b"once"
        assert await fs.read("/a/w/big") == bytes(5 << 20)
        with pytest.raises(TokenRefused):
            await greeted(job.running, job.first)


@in_loop
async def test_a_client_gets_the_limits_of_its_new_token(file: Path) -> None:
    async with job_with(file) as job:
        await job.change_to(await job.create("next", clients=72_000, share_percent=40))
        await job.operator.tokens.revoke("agent")
        node = job.running.nodes[0]
        connection = await greeted(job.running, job.fs.core.router.credential.secret.decode())
        assert (caller := connection.hello.caller)
        assert node.tokens.limits_of(caller) == TokenLimits(72_000, 40)
        await connection.close()


@pytest.mark.allow_logs("is not used")
@in_loop
async def test_a_wrong_file_changes_nothing(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_renewal, "LOOK_S", 1000.0)
    async with job_with(file) as job:
        await job.operator.workspaces.create("/a/more")
        right, router = await job.create("right"), job.fs.core.router
        looking = token_renewal.Renewal(router, router.credential.file, job.fs.core.rng)
        others: list[dict[str, Any]] = [{}, {"user": "1001:100"}, {"groups": []}, {"expires_s": 60}]
        others += [{"read": "/a/more"}, {"write": (), "read": "/a/w"}]
        wrong = [await job.create(f"t{n}", **one) for n, one in enumerate(others)]
        await job.operator.tokens.revoke("t0")
        for text in ("", right[:3], right[:30], "\0" * 49, "f" * 64, "nokvt_" + "a" * 43, *wrong):
            job.file.write_text(text)
            await looking.look()
            assert router.credential.secret == job.first.encode()
        job.file.unlink()
        await looking.look()
        await job.fs.mkdir("/a/w/d")
        job.file.write_text(right)
        await looking.look()
        assert router.credential.secret.startswith(right.encode())


@in_loop
async def test_only_an_heir_with_both_secrets_acts_as_the_first_token(file: Path) -> None:
    async with job_with(file) as job:
        second, stranger = await job.create("next"), await job.create("stranger")
        await job.change_to(second)
        for pair in ((stranger, job.first), (job.first, second), (second, job.first[:-1])):
            with pytest.raises(TokenRefused):
                await greeted(job.running, " ".join(pair))
        async with job.running.connect() as alone:
            assert alone.core.caller.token != job.fs.core.caller.token
        await job.operator.tokens.revoke("next")
        await job.refused()
        await job.change_to(job.first)
        await job.fs.mkdir("/a/w/d")


@pytest.mark.allow_logs("is not used")
@pytest.mark.parametrize("is_revoked", [False, True])
@in_loop
async def test_a_token_that_ended_long_ago_gets_no_heir(file, is_revoked, caplog) -> None:
    async with job_with(file) as job:
        unused = find_token()
        job.fs.core.router.credential.patience_s = 0.0
        if is_revoked:
            await job.operator.tokens.revoke("agent")
        job.let_pass(RENEW_REVOKED_NS if is_revoked else DAY_NS + RENEW_EXPIRED_NS)
        await job.refused()
        job.file.write_text(await job.create("next"))
        await until(lambda: any(one.levelno == logging.WARNING for one in caplog.records))
        with pytest.raises(TokenRefused):
            await job.fs.stat("/a/w")
        async with job.running.connect(token=unused) as late:
            assert late.core.caller.token != job.fs.core.caller.token


@in_loop
async def test_a_refused_client_recovers(file: Path) -> None:
    async with job_with(file) as job:
        job.fs.core.router.credential.patience_s = 0.0
        await job.fs.mkdir("/a/w/c")
        job.let_pass(DAY_NS + RENEW_EXPIRED_NS // 2)
        await job.refused()
        with pytest.raises(TokenRefused):
            await job.fs.mkdir("/a/w/d")
        await job.change_to(await job.create("agent"))
        await job.fs.mkdir("/a/w/d")


@in_loop
async def test_the_first_token_and_its_workspace_are_kept_for_its_heirs(file: Path) -> None:
    async with job_with(file) as job:
        copies, own = PrivateCopies(job.running.operator), await job.fs.tokens.own()
        assert own is not None
        for number in range(4):
            await job.change_to(await job.create(f"t{number}", expires_s=6 * 86_400))
            job.let_pass(5 * DAY_NS)
            await copies.remove()
        state = job.fs.core.router.credential.file
        assert isinstance(state, TokenFile)
        job.file.unlink()
        async with job.running.connect(token=state) as child:
            assert await child.exists(own.scopes[-1].place)
        job.let_pass(DAY_NS + TOKEN_KEEP_NS)
        await job.create("last")
        assert job.running.machine.counters.tokens == 1


@in_loop
async def test_an_extension_never_shortens_or_revives(file: Path) -> None:
    async with job_with(file) as job:
        extend = job.operator.tokens.extend
        for seconds in (7 * 86_400, 60):
            infos = await extend("agent", expires_s=seconds), await job.fs.tokens.own()
            assert [one and one.left_s for one in infos] == pytest.approx([7 * 86_400] * 2, abs=1)
        with pytest.raises(Forbidden):
            await job.fs.tokens.extend("agent")
        with pytest.raises(InvalidArgument):
            await extend("agent", expires_s=0.1)
        await job.create("expired")
        await job.create("revoked", expires_s=None)
        await job.operator.tokens.revoke("revoked")
        job.let_pass(2 * DAY_NS)
        for name in ("expired", "revoked", "unknown"):
            with pytest.raises(NotFound):
                await extend(name)
        assert (await extend("agent", expires_s=None)).left_s is None
        assert (await extend("agent")).left_s is None


@pytest.mark.allow_logs("expires in")
@in_loop
async def test_a_client_warns_once_unless_its_token_was_extended(file, monkeypatch, caplog) -> None:
    for name, value in {"LOOK_S": 1000.0, "WARN_S": 1e9, "WARN_PARTS": 0.5}.items():
        monkeypatch.setattr(token_renewal, name, value)
    async with job_with(file) as job:
        warning = token_renewal.Renewal(job.fs.core.router, None, job.fs.core.rng)
        await warning._warn()
        await job.operator.tokens.extend("agent", expires_s=2 * 86_400)
        for count in (0, 1, 1):
            await warning._warn()
            assert sum(one.levelno == logging.WARNING for one in caplog.records) == count
