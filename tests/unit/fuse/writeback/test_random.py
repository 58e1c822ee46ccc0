"""A random program gets the same answers with write-back as without, and leaves a prefix."""

from __future__ import annotations

import asyncio
import os
import struct
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from tests.unit.client.loopback import Cluster, client
from tests.unit.fuse.writeback.programs import (
    REGULAR,
    USERS,
    Program,
    committed,
    delegation,
    exact,
    mounted,
    plain,
)

from nokv.client import AsyncClient
from nokv.types.commands import TIME_NOW
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST
from nokv_fuse.values import Changes
from nokv_fuse.writeback import batch, commit_journal, overlay_loader

MODES = 0o777, 0o777, 0o755, 0o700, 0o2777, 0o1777, 0o6775, 0o444
SIZES = 1, 10, 100, 3000, 5000, 70_000, 300_000


def acl(*entries: tuple[int, int, int]) -> bytes:
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)


ACLS = (
    acl((1, 7, -1), (4, 5, -1), (32, 5, -1)),
    acl((1, 7, -1), (2, 7, 2), (4, 7, -1), (16, 7, -1), (32, 7, -1)),
)


class Pair:
    """The same calls in two clones of one tree."""

    def __init__(self, rng: Random, cluster: Cluster, programs: list[Program]) -> None:
        self.rng, self.cluster, self.programs = rng, cluster, programs
        self.handles: list[list[int]] = []
        self.states: list[dict[str, Any]] = [self.tree("/plain")]
        """Of the plain mount, from the one that the other has committed on."""
        self.commits: list[dict[str, Any]] = []

    def tree(self, top: str) -> dict[str, Any]:
        return {path: plain(attr) for path, attr in committed(self.cluster, top).items()}

    def path(self, *, is_new: bool = False) -> str:
        rng, known = self.rng, self.states[-1]
        if not is_new and len(known) > 1 and rng.random() < 0.9:
            return rng.choice(sorted(known)[1:])
        directories = [path for path, attr in sorted(known.items()) if attr[0] >> 12 == 4]
        return f"{rng.choice(directories)}/{rng.choice('abcdef')}".lstrip("/")

    def choose(self) -> tuple[str, Callable[[Program, int], Any]]:
        """Return a call, which gets the program and its handle."""
        rng, old, new = self.rng, self.path(), self.path(is_new=True)
        mode, data = rng.choice(MODES), rng.randbytes(rng.choice(SIZES))
        offset = rng.choice((0, 0, 5, 4000, 100_000))
        flags = rng.choice((os.O_RDWR, os.O_RDWR | os.O_TRUNC))
        changes = rng.choice(
            (
                *(Changes(mode=mode), Changes(uid=1), Changes(gid=10), Changes(size=offset)),
                *(Changes(atime_ns=5, mtime_ns=7), Changes(mtime_ns=TIME_NOW)),
            )
        )
        name, value = rng.choice(((b"user.a", data[:9]), *((ACCESS_LIST, one) for one in ACLS)))
        target, how = rng.choice((old, new, self.path())), rng.choice((0, 0, 0, 0, 1, 2))
        calls: dict[str, tuple[int, Callable[[Program, int], Any]]] = {
            "create": (8, lambda p, _: p.create(new, mode)),
            "open": (5, lambda p, _: p.open(old, flags)),
            "get": (4, lambda p, _: p.get(old)),
            "mkdir": (4, lambda p, _: p.mkdir(new, mode)),
            "symlink": (1, lambda p, _: p.symlink(new, b"target")),
            "readlink": (1, lambda p, _: p.readlink(old)),
            "link": (2, lambda p, _: p.link(old, new)),
            "unlink": (4, lambda p, _: p.unlink(old)),
            "rmdir": (2, lambda p, _: p.rmdir(old)),
            "rename": (6, lambda p, _: p.rename(old, target, how)),
            "set": (6, lambda p, _: p.set(old, changes)),
            "stat": (4, lambda p, _: p.stat(old)),
            "listdir": (3, lambda p, _: p.listdir(new.rpartition("/")[0])),
            "mkfifo": (0.3, lambda p, _: p.mkfifo(new)),
            "setxattr": (1, lambda p, _: p.setxattr(old, name, value)),
            "inherit": (0.2, lambda p, _: p.setxattr(old, DEFAULT_LIST, ACLS[1])),
            "getxattr": (1, lambda p, _: p.getxattr(old, name)),
        }
        if self.handles:
            calls |= {
                "write": (12, lambda p, h: p.write(h, offset, data)),
                "append": (4, lambda p, h: p.write(h, 0, data, append=True)),
                "read": (5, Program.read),
                "fstat": (2, lambda p, h: p.attr(p.live.table.handles[h].node)),
                "close": (3 * len(self.handles), Program.close),
            }
        (kind,) = rng.choices(list(calls), [weight for weight, _ in calls.values()])
        return f"{kind} {old} {new} {target} {changes} {len(data)}", calls[kind][1]

    async def step(self) -> None:
        rng, (text, call) = self.rng, self.choose()
        who = USERS[0] if rng.random() < 0.7 else rng.choice(USERS)
        handles = rng.choice(self.handles) if self.handles else [0, 0]
        answers = []
        for program, handle in zip(self.programs, handles, strict=True):
            program.who = who
            try:
                answer = await call(program, handle)
            except OSError as error:
                answer = os.strerror(error.errno)
            answers.append(plain(answer) if hasattr(answer, "nlink") else answer)
            if program.journal is None:
                await program.live.table.shared.finish()
                self.states.append(self.tree("/plain"))
            if rng.random() < 0.3:
                program.forget()
        if all(type(one) is int for one in answers):
            self.handles.append(answers)
        else:
            assert answers[0] == answers[1], f"{who}: {text}"
        if text.startswith("close"):
            self.handles.remove(handles)
        for tree in self.commits:
            assert tree in self.states, f"no prefix after {text}"
            del self.states[: self.states.index(tree)]
        self.commits.clear()


async def fill(fs: AsyncClient) -> None:
    await fs.mkdir("/tree/a/b", parents=True)
    for path in ("/tree", "/tree/a"):
        await fs.chmod(path, 0o777)
    for path, size in (("c", 0), ("d", 50), ("a/c", 9000), ("a/d", 400_000), ("a/b/c", 7)):
        await fs.write_bytes(f"/tree/{path}", Random(size).randbytes(size))
    await fs.link("/tree/d", "/tree/a/b/e")
    for top in ("/plain", "/back"):
        await fs.clone("/tree", top)


async def compare(seed: int, steps: int, patch: pytest.MonkeyPatch) -> None:
    rng = Random(seed)
    patch.setattr(batch, "STEPS_MAX", rng.choice((2, 8, 256)))
    patch.setattr(commit_journal, "NUMBERS_MIN", rng.choice((2, 1024)))
    patch.setattr(commit_journal, "ITEM_BYTES", rng.choice((400, 400, 2 << 20)))
    patch.setattr(commit_journal, "QUIET_S", 0.0)
    patch.setattr(overlay_loader, "FIRST", rng.choice((0, 64)))
    patch.setattr(overlay_loader, "ENTRIES_PER_MISS", 1)
    async with client(1) as (cluster, other), cluster.connect() as fs:
        await fill(other)
        if seed % 4 == 3:
            for top in ("/plain", "/back"):
                await other.set_quota(f"{top}/a", entries=9)
        async with mounted(other, "/plain", write_back=False) as one, mounted(fs, "/back") as back:
            pair, apply = Pair(rng, cluster, [one, back]), cluster.apply

            def applied(payloads: list[bytes]) -> list[bytes]:
                results = apply(payloads)
                if cluster.commands[-1].session == getattr(fs.core.session_now, "id", None):
                    pair.commits.append(pair.tree("/back"))
                return results

            patch.setattr(cluster, "apply", applied)
            for _ in range(steps):
                await pair.step()
                if (chance := rng.random()) < 0.03:
                    await back.sync()
                    assert pair.tree("/back") == pair.states[-1]
                elif chance < 0.05:
                    await back.journal.give_back()
            await check_end(cluster, other, back)
        assert not back.live.memory.written_bytes
        assert back.journal.batches_total
        assert not delegation(cluster, "/back").is_held
        assert not delegation(cluster, "/back").is_incomplete


async def check_end(cluster: Cluster, fs: AsyncClient, back: Program) -> None:
    """The commit changes nothing that programs have seen, and both trees have the same bytes."""
    back.who, expected = USERS[0], committed(cluster, "/plain")
    shown = {path: exact(await back.stat(path)) for path in expected}
    await back.journal.give_back()
    for path, attr in shown.items():
        assert exact(await back.stat(path)) == attr, path
    assert committed(cluster, "/back").keys() == expected.keys()
    for path, attr in expected.items():
        if attr.mode >> 12 == REGULAR:
            assert await fs.read_bytes(f"/back/{path}") == await fs.read_bytes(f"/plain/{path}")


def run_seeds(seeds: range, steps: int = 150) -> None:
    for seed in seeds:
        print("seed", seed)
        with pytest.MonkeyPatch.context() as patch:
            asyncio.run(compare(seed, steps, patch))


@pytest.mark.more(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.parametrize("seed", range(8))
def test_a_random_program(seed: int) -> None:
    run_seeds(range(seed, seed + 1))


@pytest.mark.long
@pytest.mark.parametrize("first", range(8, 68, 20))
def test_many_random_programs(first: int) -> None:
    run_seeds(range(first, first + 20), 400)
