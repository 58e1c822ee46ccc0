"""A mount replaces a file that its own programs open. Neither thread ids nor timers help them."""

from __future__ import annotations

import asyncio
import os
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count, product
from typing import Any

import pytest
from tests.unit.fuse.live.test_replaced_paths import MODES, on_mounts
from tests.unit.fuse.writeback.programs import Program

from nokv.client import AsyncClient
from nokv.errors import NoAttribute, NotFound, PermissionDenied, Stale
from nokv.state.tree.acl import allows
from nokv.types.acls import acl_allows
from nokv.types.values import ACCESS_LIST, Caller
from nokv_fuse.metadata import lookup
from nokv_fuse.values import Changes, Who

POD = Who(1000, 1000, 0, is_squashed=True)
KINDS = ["public", "private", "acl allows", "acl denies", "hard link", "synced"]
QUICK = {("uncached", "acl allows"), ("write-back", "public")}


@pytest.fixture(autouse=True)
def stalled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let everything that the mount remembers about a thread expire at once."""
    monkeypatch.setattr(lookup, "OPEN_S", 0.0)
    monkeypatch.setattr(lookup, "RETRY_S", 0.0)


def acl(user: int, group: int = 0, named: int = 0, mask: int = 4, others: int = 0) -> bytes:
    """Return an ACL that names the user 1000 and the group 7."""
    entries = zip(
        (1, 2, 4, 8, 16, 32),
        (6, user, group, named, mask, others),
        (-1, 1000, -1, 7, -1, -1),
        strict=True,
    )
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)


async def read(program: Program, gap: Callable[[], Awaitable[None]]) -> bytes:
    """Send the requests of one attempt to read `f`."""
    fs = program.fs
    node = (await fs.lookup(POD, 1, b"f")).node
    try:
        await gap()
        await fs.getattr(POD, node, None)
        await gap()
        with suppress(NoAttribute):
            await fs.getxattr(POD, node, ACCESS_LIST)
        await gap()
        handle = (await fs.open(POD, node, os.O_RDONLY)).handle
        await gap()
        data = await program.read(handle)
        await program.close(handle)
        return data
    finally:
        fs.forget(node, 1)


@pytest.mark.parametrize(
    ("mode", "kind"),
    [
        pytest.param(*case, marks=() if case in QUICK else pytest.mark.long)
        for case in product(MODES, KINDS)
    ],
)
def test_a_repeated_open_never_gets_estale(mode: str, kind: str) -> None:
    async def test(_: AsyncClient, program: Program, __: Program) -> None:
        versions: list[bytes] = []
        quiet = 0

        async def replace() -> None:
            nonlocal quiet
            quiet -= 1
            if quiet >= 0:
                return
            versions.append(os.urandom(8))
            await program.put("new", versions[-1])
            if kind == "private":
                await program.set("new", Changes(mode=0o600))
            elif kind.startswith("acl"):
                value = acl(4) if kind == "acl allows" else acl(0, others=4)
                await program.setxattr("new", ACCESS_LIST, value)
            elif kind == "hard link":
                await program.link("new", versions[-1].hex())
            elif kind == "synced":
                await program.sync()
            await program.rename("new", "f")
            program.forget()

        async def call() -> bytes:
            with suppress(Stale):
                return await read(program, replace)
            return await read(program, replace)

        await replace()
        for quiet in count():
            del versions[:-1]
            if kind in {"private", "acl denies"}:
                with pytest.raises(PermissionDenied):
                    await call()
            else:
                assert await call() in versions
            if quiet >= 0:
                break

    on_mounts(mode, 1, test)


async def replaced(program: Program) -> int:
    """Create `f`, `g` and `h`, replace `f` with `g`, and return the old node."""
    for name in "fgh":
        await program.put(name, name.encode())
    old = await program.find("f")
    await program.rename("g", "f")
    await program.sync()
    assert not program.live.table.files, "an ordinary rename retains nothing"
    return old


async def contended(program: Program) -> int:
    """Return the node of `f` after ESTALE for that name."""
    old = await replaced(program)
    with pytest.raises(Stale):
        await program.fs.getattr(POD, old, None)
    return await program.find("f")


def before_next(program: Program, request: str, action: Callable[[], Awaitable[Any]]) -> None:
    """Run an action before the mount's next call of a method of `Requests`."""
    requests = program.live.requests

    async def delayed(*args: Any, **named: Any) -> Any:
        delattr(requests, request)
        await action()
        return await getattr(requests, request)(*args, **named)

    setattr(requests, request, delayed)


def test_estale_waits_for_a_rename_that_retains_nothing() -> None:
    async def test(_: AsyncClient, program: Program, __: Program) -> None:
        old, calls = await replaced(program), []

        async def stat() -> None:
            calls.append(asyncio.create_task(program.fs.getattr(POD, old, None)))
            while not (calls[0].done() or program.live.removals.is_contended((1, b"f"))):
                await program.live.requests.count()
            assert not calls[0].done()

        before_next(program, "do", stat)
        await program.rename("h", "f")
        with pytest.raises(Stale):
            await calls[0]

    on_mounts("plain", 1, test)


@pytest.mark.parametrize("links", [1, 2])
def test_a_rename_overtakes_the_check_of_the_name(links: int) -> None:
    async def test(other: AsyncClient, program: Program, _: Program) -> None:
        node = await contended(program)
        if links == 2:
            await other.link("/w/f", "/w/link")
        before_next(program, "look_up", lambda: program.rename("h", "f"))
        handle = (await program.fs.open(POD, node, os.O_RDONLY)).handle
        assert await program.read(handle) == b"g"
        await program.close(handle)

    on_mounts("plain", 1, test)


@pytest.mark.parametrize("is_contended", [False, True])
def test_a_rename_overtakes_the_reply_to_a_lookup(*, is_contended: bool) -> None:
    async def test(_: AsyncClient, program: Program, __: Program) -> None:
        await (contended if is_contended else replaced)(program)
        fs, requests, new = program.fs, program.live.requests, await program.find("h")

        async def late_reply(*args: Any, **named: Any) -> Any:
            del requests.look_up
            reply = await requests.look_up(*args, **named)
            await program.rename("h", "f")
            return reply

        requests.look_up = late_reply
        node = await program.find("f")
        if not is_contended:  # the kernel has `new` under the name, but the mount has `node`
            node = new
            await fs.unlink(program.who, 1, b"f")
        handle = (await fs.open(POD, node, os.O_RDONLY)).handle
        assert await program.read(handle) == (b"g" if is_contended else b"h")
        await program.close(handle)

    on_mounts("plain", 1, test)


def test_a_file_that_another_machine_replaces_first_is_not_retained() -> None:
    async def test(other: AsyncClient, program: Program, _: Program) -> None:
        node = await contended(program)
        await other.write_bytes("/w/i", b"i")
        before_next(program, "do", lambda: other.rename("/w/i", "/w/f"))
        await program.rename("h", "f")
        with pytest.raises(Stale):
            await program.fs.open(POD, node, os.O_RDONLY)
        assert await program.get("f") == b"h"

    on_mounts("plain", 1, test)


def test_a_failed_rename_retains_nothing() -> None:
    async def test(_: AsyncClient, program: Program, __: Program) -> None:
        await contended(program)
        with pytest.raises(NotFound):
            await program.rename("absent", "f")
        assert not program.live.table.files

    on_mounts("plain", 1, test)


def test_a_removed_file_that_another_user_has_open_needs_the_permission() -> None:
    async def test(_: AsyncClient, program: Program, __: Program) -> None:
        handle, node = await program.create("f", 0o600), await program.find("f")
        await program.unlink("f")
        with pytest.raises(PermissionDenied):
            await program.fs.open(POD, node, os.O_RDONLY)
        await program.close(handle)

    on_mounts("plain", 1, test)


def test_the_mount_evaluates_an_acl_as_the_cluster_does() -> None:
    callers = Caller(1000, 5), Caller(1, 5), Caller(1, 7), Caller(1, 5, (7,)), Caller(1, 1)
    for bits, caller, mask in product(product((2, 4, 6), repeat=5), callers, (4, 6)):
        case = acl(*bits), 5, caller, mask
        assert acl_allows(*case) == allows(*case)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("names", [(b"user.a",), ()])
def test_a_repeated_call_reads_the_extended_attributes(mode: str, names: tuple[bytes]) -> None:
    """`cp -a` and `shutil.copy2` read them by path."""

    async def test(_: AsyncClient, program: Program, __: Program) -> None:
        async def replace() -> None:
            await program.put("new", b"")
            for name in (*names, b"trusted.a") if names else ():
                await program.setxattr("new", name, b"value")
            await program.rename("new", "f")
            await program.sync()
            program.forget()

        async def attempt() -> None:
            node = (await program.fs.lookup(POD, 1, b"f")).node
            try:
                await replace()
                assert await program.fs.listxattr(POD, node) == names
                for name in names:
                    assert await program.fs.getxattr(POD, node, name) == b"value"
                with pytest.raises(NoAttribute):
                    await program.fs.getxattr(POD, node, b"trusted.a")
            finally:
                program.fs.forget(node, 1)

        await replace()
        with suppress(Stale):
            await attempt()
        await attempt()

    on_mounts(mode, 1, test)
