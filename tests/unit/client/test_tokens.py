"""`fs.tokens`, and watches with a token."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.client.loopback import VOLUME
from tests.unit.server.net.test_token_auth import confirming_often, in_loop, with_token

from nokv.client import Watch
from nokv.errors import (
    AlreadyExists,
    Forbidden,
    Immutable,
    InvalidArgument,
    NokvError,
    NotFound,
    Overloaded,
    PermissionDenied,
    Stale,
)
from nokv.objects.layout import BLOCKS_PREFIX, format_name, parse_name
from nokv.server.shard.watches import streams
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.server.worker.garbage_collector import Collector
from nokv.types.limits import TOKEN_KEEP_NS
from nokv.types.tokens import ListNamed, NamedReply
from nokv.types.values import At, InodeFlag
from nokv.types.views import ExpireSnapshots, SnapshotDelete
from nokv.wire.rpc import OpenWatch

__all__ = ["confirming_often"]


@in_loop
async def test_tokens_are_listed_with_the_present_places_of_their_scopes() -> None:
    async with with_token() as (running, operator, _):
        await operator.mkdir("/data")
        await operator.workspaces.convert("/data")
        await operator.snapshots.create("/a/hidden", "then")
        made = await operator.tokens.create(
            "b", read=["/data", b"/data"], snapshots="then", user=4242, expires_s=None
        )
        assert made.secret not in repr(made)
        private = ("private", f"/.nokv/token-{made.info.label}")
        assert made.info.scopes == (("read", "/data"), ("snapshot", "then"), private)
        attr = await operator.stat(private[1])
        assert (attr.uid, attr.gid, attr.mode & 0o7777) == (4242, 4242, 0o700)
        await operator.rename("/data", "/a/data")
        await operator.snapshots.delete("then")
        await operator.tokens.revoke("agent")
        (listed,) = await operator.tokens.list()
        assert listed == made.info._replace(scopes=(("read", "/a/data"), ("snapshot", ""), private))
        assert [one.state for one in await operator.tokens.list(ended=True)] == [
            "revoked",
            "active",
        ]
        assert await operator.tokens.own() is None
        async with running.connect(token=made.secret) as fs, running.connect() as plain:
            assert await fs.tokens.own() == listed
            create = fs.tokens.create("c", read="/a/data", user=1)
            for call in (plain.tokens.list(), fs.tokens.list(), fs.tokens.revoke("b"), create):
                with pytest.raises(Forbidden):
                    await call


@in_loop
async def test_a_refused_token_leaves_nothing_behind() -> None:
    async with with_token() as (_, operator, _):
        await operator.workspaces.create("/a/w/inner")
        await operator.snapshots.create("/", "all")
        before = await operator.listdir("/.nokv")
        wrong: list[tuple[type[NokvError], dict[str, object]]] = [
            (AlreadyExists, {"name": "agent"}),
            (NotFound, {"read": "/missing"}),
            (NotFound, {"snapshots": ["missing"]}),
        ]
        invalid = {
            "name": ["a b", "", "nokvt_secret", 5],
            "write": [(), "/", "/a", "a", [None], ["/a/w"] * 17],
            "read": ["/a/w", "/a/w/inner"],
            "snapshots": ["all", [5]],
            "user": [0, "root", "", "no-such-user", "1:", "1\0", 2**40, None, True],
            "groups": [["no-such-group"], "7", list(range(1, 2000))],
            "expires_s": [0, 0.5, 4e9, -1],
        }
        wrong += [(InvalidArgument, {key: one}) for key, some in invalid.items() for one in some]
        for error, given in wrong:
            with pytest.raises(error):
                await operator.tokens.create(**{"name": "b", "write": "/a/w", "user": 1} | given)
        assert await operator.listdir("/.nokv") == before
        assert len(await operator.tokens.list()) == 1


@in_loop
async def test_private_workspaces_and_their_copies_expire() -> None:
    async with with_token() as (running, operator, secret):

        async def remove() -> list[str]:
            before = await operator.listdir("/.nokv")
            await copies.remove()
            assert await operator.listdir("/.nokv") == before
            await copies.remove()
            return await operator.listdir("/.nokv")

        copies = PrivateCopies(running.operator)
        label = (await operator.tokens.list())[0].label
        unused = (await operator.tokens.create("unused", read="/a/w", user=1)).info.label
        runs = f"/.nokv/token-{label}/run-1000"
        await operator.mkdir(f"/.nokv/token-{unused}/run-1")
        async with running.connect(token=secret) as fs:
            _, expired = await fs.runs.start("/a/w"), await fs.runs.start("/a/w")
            await fs.core.propose(SnapshotDelete(expired.snapshot), (), 20)
            await fs.clone("/a/w", f"{runs}/no snapshot's name")
        assert len(await remove()) == 2
        assert await operator.listdir(runs) == ["1", "no snapshot's name"]
        for name in ("agent", "unused"):
            await operator.tokens.revoke(name)
        assert await remove() == [f"token-{label}"]
        running.cluster_ns += TOKEN_KEEP_NS
        running.internal(ExpireSnapshots(1))
        cited = f"/.nokv/token-{label}/cite-1000"
        await operator.publish(cited, {"kept": b"1"})
        assert await remove() == [f"token-{label}"]
        await operator.unlink(f"{cited}/kept")
        assert await remove() == []


@in_loop
async def test_an_ended_token_leaves_no_snapshots_and_blocks_no_removals() -> None:
    async with with_token() as (running, operator, secret):
        own = f"/.nokv/token-{(await operator.tokens.list())[0].label}"
        await operator.write_bytes("/a/w/fixed", b"")
        await operator.set_flags("/a/w/fixed", InodeFlag.IMMUTABLE)
        async with running.connect(token=secret) as fs:
            await fs.runs.start("/a/w")
            await fs.snapshots.create(own, "private", hold=True)
            await fs.snapshots.create("/a/w", "result", hold=True)
        await operator.snapshots.create(own, "evidence", hold=True)
        await operator.tokens.revoke("agent")
        copies = PrivateCopies(running.operator)
        await copies.delete_snapshots()
        assert await operator.snapshots.get("private")
        stuck = [f"token-{digit * 12}" for digit in "0f"]
        for name in stuck:
            await operator.clone("/a/w", f"/.nokv/{name}")
        running.cluster_ns += TOKEN_KEEP_NS
        running.internal(ExpireSnapshots(9))
        await copies.remove()
        with pytest.raises(Immutable):
            await copies.remove()
        assert await operator.listdir("/.nokv") == stuck
        await copies.delete_snapshots()
        assert [one.name for one in await operator.snapshots.list()] == ["evidence", "result"]


# ---------------------------------------------------------------- watches


async def until(watch: Watch, last: str) -> list[tuple[str, str | None, str]]:
    """Return kind, path and token of the changes up to that of a path."""
    found: list[tuple[str, str | None, str]] = []
    while not found or found[-1][1] != last:
        for one in await watch.take(1):
            assert "hidden" not in repr(one)
            found.append((one.kind, one.path, one.by))
    return found


@pytest.mark.parametrize("how", ["own", "above", "publish"])
@in_loop
async def test_a_watch_follows_its_scope_and_shows_nothing_outside(how: str) -> None:
    async with with_token() as (running, operator, secret), running.connect(token=secret) as fs:
        await operator.snapshots.create("/a/w" if how == "own" else "/a", "then")
        root, since = await fs.stat("/a/w"), running.machine.version
        async with fs.watch("/a/w") as live, operator.watch("/a/w") as same_directory:
            await fs.mkdir("/a/w/first")
            await operator.mkdir("/a/hidden/x")
            await operator.rename("/a/w", "/a/hidden/hidden")
            await operator.rename("/a/hidden/hidden", "/a/w")
            if how == "publish":
                await operator.publish("/a/w", {"new": b""}, mode="replace")
            else:
                await operator.rollback("/a/w" if how == "own" else "/a", "then")
            await operator.mkdir("/a/hidden/y")
            await operator.mkdir("/a/w/last")
            seen = await until(live, "/a/w/last")
            assert (await same_directory.take(1))[0].by == "agent"
        assert seen[0] == ("create", "/a/w/first", "agent")
        assert seen[-1] == ("create", "/a/w/last", "")
        assert {kind for kind, _, _ in seen[-3:]} & {"rollback", "move_in"}
        if how == "above":
            return  # no caller can resume in a nested view from before that
        async with fs.watch("/a/w", since=since) as resumed:
            again = await until(resumed, "/a/w/last")
            assert [one[::2] for one in again if one[0] == "create"] == [
                seen[0][::2],
                seen[-1][::2],
            ]
        by_number = Watch(fs.core, fs.core.options, At(root.view, root.inode), since=since)
        async with by_number:
            assert (await until(by_number, "/last"))[0][::2] == seen[0][::2]


@in_loop
async def test_a_watch_needs_a_scope_and_ends_with_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "WATCHES_PER_TOKEN_MAX", 1)
    async with with_token() as (running, operator, secret), running.connect(token=secret) as fs:
        running.nodes[0].tokens.clients_max = 2
        connection = await fs.core.router.find_leader(20)

        async def error_at(at: At) -> NokvError:
            with pytest.raises(NokvError) as caught:
                await connection.call(OpenWatch(operator.core.caller, at, 1 << 20, since=1))
            return caught.value

        hidden = await operator.stat("/a/hidden")
        unknown = await error_at(At(0, hidden.inode))
        assert isinstance(unknown, Stale)
        await operator.snapshots.create("/a/hidden", "then")
        await operator.rollback("/a/hidden", "then")
        assert (await error_at(At(0, hidden.inode))).message == unknown.message
        assert isinstance(await error_at(At(path=(b"a", b"hidden"))), NotFound)
        for above in (At(), At(path=(b"a",))):
            assert isinstance(await error_at(above), PermissionDenied)
        async with fs.watch("/a/w") as watch, operator.watch("/a/w"):
            assert isinstance(await error_at(At(path=(b"a", b"w"))), Overloaded)
            await operator.remove_tree("/a/w")
            await operator.stat("/")
            running.nodes[0].watches.tick(asyncio.get_running_loop().time() + 1)
            with pytest.raises(Stale):
                await until(watch, "")


@in_loop
async def test_the_sweep_deletes_only_what_a_publish_has_left_out(monkeypatch) -> None:
    class Node:
        async def read(self, request, kind):
            return await operator.core.read(request, kind)

        async def run(self, op):
            return running.internal(op)

    async def stored() -> set[str]:
        return {one.name for one in (await running.store.list(BLOCKS_PREFIX)).objects}

    monkeypatch.setattr("nokv.state.ops.contents.token_uploads.PAGE_MAX", 2)
    async with with_token() as (running, operator, secret):
        async with running.connect(token=secret) as fs:
            await fs.write_bytes("/a/w/big", b"1" * (5 << 20))
            await fs.append("/a/w/big", b"2" * 100_000)
            await fs.publish("/a/w/packed", {"a": b"3" * 10_000, "b": b"4" * 10_000})
            session = await fs.session_id()
        named = await stored()
        for name in named:
            await running.store.put(format_name(parse_name(name)._replace(piece=9)), b"unnamed")
        collector = Collector(Node(), running.store, volume=VOLUME, grace_ns=10**9)
        assert not await collector.sweep(), "a presigned URL may still store one"
        running.cluster_ns += 2 * 10**9
        running.internal(ExpireSnapshots(1))
        assert await collector.sweep() == len(named)
        assert await stored() == named
        assert not (await operator.core.read(ListNamed(session, 0, 99), NamedReply)).uploads


@in_loop
async def test_a_token_merges_without_what_git_ignores() -> None:
    async with with_token() as (running, _, secret), running.connect(token=secret) as fs:
        await fs.publish("/a/w/.git", {"info/exclude": b"*.log", "hooks/x": b""})
        run = await fs.runs.start("/a/w")
        await fs.publish(f"{run.copy}/d", {"new": b"", "a.log": b""})
        assert (await fs.runs.merge(run.name, skip_ignored=True)).skipped == ("d/a.log",)
