"""Random changes to a namespace, and a walk that parses its files, to compare an index with."""

from __future__ import annotations

import asyncio
import json
import math
import os
import random
import select
import struct
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

import nokv
from nokv.agent import Verbs
from nokv.agent.index.fields.series import MEASURES
from nokv.client import AsyncClient
from nokv.client.reads import ReadHandle
from nokv.errors import (
    InvalidArgument,
    NoAttribute,
    NokvError,
    NotADirectory,
    PermissionDenied,
    UnknownField,
)
from nokv.types.values import Caller

ROOT = "/w/in"
USER = Caller(1000, 1000)
FILES = ("a.json", "b.json", "m.jsonl", "t.txt", "c.yaml", "d.toml", "bad.json")
NO_ONE = 2**32 - 1

Fields = dict[str, Any]
Walked = dict[str, Fields | None]
"""Path -> the fields of a file; None for a directory."""


def body(rng: random.Random, name: str) -> bytes:
    """Return the contents of a file as its name wants them."""
    n, tag = rng.randint(0, 9), rng.choice("xyz")
    match name.rpartition(".")[2]:
        case "jsonl":
            return b'{"n": %d}\n' % n
        case "yaml":
            return f"n: {n}\ntag: {tag}\n".encode()
        case "toml":
            return f'n = {n}\ntag = "{tag}"\n'.encode()
        case _ if name == "bad.json":
            return b"{" * rng.randint(0, 3)
    document = {"n": n if n < 8 else str(n), "tag": tag, "in": {"ok": n % 2 == 0, "x": 1e999}}
    return json.dumps(document).encode() + b" " * (5000 * (rng.random() < 0.1))


def access_acl(rng: random.Random) -> bytes:
    """Return an ACL that names the user."""
    mask = rng.choice([0, 5])
    entries = [(1, 7, NO_ONE), (2, rng.choice([0, 4, 5, 7]), USER.uid), (4, 5, NO_ONE)]
    entries += [(16, 7, NO_ONE), (32, mask, NO_ONE)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


class World:
    """Changes what lies below /w, as root. Errors are part of the game."""

    def __init__(self, fs: AsyncClient, rng: random.Random) -> None:
        self.fs = fs
        self.rng = rng
        self.files: list[str] = []
        self.directories: list[str] = []
        self.snapshots: list[tuple[str, str]] = []
        self.trashed: list[int] = []
        self.number = 0
        self.done: Counter[str] = Counter()
        self.log: list[tuple[str, ...]] = []

    async def look(self) -> None:
        """Find what there is. Directories below ROOT are chosen more often."""
        for place in (ROOT, "/w/out"):
            if not await self.fs.is_dir(place):
                await self.fs.unlink(place, missing_ok=True)
                await self.fs.mkdir(place, parents=True)
        self.files, self.directories = [], ["/w", *[ROOT] * 4, "/w/out"]
        async for path, directories, others in self.fs.walk("/w"):
            times = 4 if path.startswith(ROOT) else 1
            self.directories += [one.path for one in directories for _ in range(times)]
            self.files += [one.path for one in others]
        if len(await self.fs.listdir(ROOT)) < 3:
            self.number += 1
            names = [f"{place}{name}" for place in ("", "x/", "y/", "y/z/") for name in FILES]
            files = {name: body(self.rng, name.rpartition("/")[2]) for name in names}
            with suppress(NokvError):
                await self.fs.publish(f"{ROOT}/f{self.number}", files)

    async def step(self) -> None:
        """Do one random thing."""
        rng, fs = self.rng, self.fs
        self.number += 1
        file, other = (rng.choice(self.files or ["/w/none"]) for _ in range(2))
        deep = [one for one in self.directories if one.count("/") > 2] or [ROOT]
        directory = rng.choice(deep)
        name = rng.choice(FILES)
        target = f"{rng.choice(self.directories)}/{name}"
        place = f"{rng.choice(self.directories)}/{rng.choice([*FILES, 'd0', 'd1', 'd2'])}"
        either = rng.choice([file, directory])
        new = f"{rng.choice(self.directories)}/d{rng.randint(0, 2)}"
        tree = {"a.json": body(rng, "a.json"), "sub/m.jsonl": body(rng, "m.jsonl")}
        mode = rng.choice(["create", "replace", "merge"])
        away = f"/w/out/r{self.number}"
        steps: dict[str, tuple[float, Callable[[], Awaitable[object]]]] = {
            "write": (8, lambda: fs.write_bytes(target, body(rng, name))),
            "overwrite": (8, lambda: fs.write_bytes(file, body(rng, file.rpartition("/")[2]))),
            "append": (5, lambda: fs.append(file, body(rng, file.rpartition("/")[2]))),
            "patch": (2, lambda: fs.patch(file, 0, b'{"n": 7, ')),
            "truncate": (2, lambda: fs.truncate(file, rng.randint(0, 40))),
            "utime": (1, lambda: fs.utime(either, mtime_ns=rng.randint(1, 10**18))),
            "mkdir": (5, lambda: fs.mkdir(new)),
            "bulk": (1, lambda: fs.bulk_create(directory, [f"{self.number}.json", "e.txt"])),
            "symlink": (1, lambda: fs.symlink("a.json", target)),
            "rename": (8, lambda: fs.rename(file, place)),
            "rename directory": (6, lambda: fs.rename(directory, place)),
            "exchange": (4, lambda: fs.rename(either, rng.choice([other, *deep]), exchange=True)),
            "link": (5, lambda: fs.link(file, place)),
            "chmod": (3, lambda: fs.chmod(file, rng.choice([0o644, 0o600, 0o640, 0o604]))),
            "close": (4, lambda: fs.chmod(directory, rng.choice([0o755] * 5 + [0o700, 0o744]))),
            "chown": (2, lambda: fs.chown(either, rng.choice([0, 1000]), rng.choice([0, 1000]))),
            "list": (2, lambda: fs.setxattr(either, "system.posix_acl_access", access_acl(rng))),
            "set": (4, lambda: fs.setxattr(file, "user.fields", body(rng, "a.json"))),
            "unset": (1, lambda: fs.removexattr(file, "user.fields")),
            "unlink": (4, lambda: fs.unlink(file)),
            "remove": (2, lambda: fs.remove_tree(directory)),
            "trash": (3, lambda: self._trash(either)),
            "restore": (3, self._restore),
            "publish": (3, lambda: fs.publish(place, tree, mode)),
            "copy": (2, lambda: fs.copy(file, place)),
            "copy range": (1, lambda: fs.copy_range(file, other)),
            "snapshot": (3, lambda: self._snapshot(rng.choice(["/w", ROOT, *deep]))),
            "clone": (3, lambda: fs.clone(directory, place)),
            "roll back": (4, lambda: fs.rollback(*rng.choice(self.snapshots))),
            "move root": (0.3, lambda: fs.rename(ROOT, away)),
            "lift": (0.6, lambda: self._lift(directory, away)),
        }
        kind = rng.choices(list(steps), [weight for weight, _ in steps.values()])[0]
        try:
            await steps[kind][1]()
        except NokvError, IndexError:
            return
        self.done[kind] += 1
        self.log.append((kind, file, other, directory, place, target, either))

    async def _trash(self, path: str) -> None:
        self.trashed.append(await self.fs.trash.put(path))

    async def _restore(self) -> None:
        await self.fs.trash.restore(self.rng.choice(self.trashed))

    async def _snapshot(self, path: str) -> None:
        name = f"s{self.number}-{self.rng.getrandbits(30)}"
        await self.fs.snapshots.create(path, name)
        self.snapshots.append((path, name))

    async def _lift(self, directory: str, away: str) -> None:
        """Let a directory from below the root take its place."""
        await self.fs.rename(ROOT, away)
        await self.fs.rename(away + directory.removeprefix(ROOT), ROOT)


# ---------------------------------------------------------------- the walk


async def walk(fs: ReadHandle, path: str) -> Walked:
    """Return what a user finds by paths alone, and the fields of the files."""
    found: Walked = {}
    if not await fs.is_dir(path):
        await fs.stat(path)
        raise NotADirectory(path)
    waiting = [path]
    while waiting:
        directory = waiting.pop()
        try:
            if not await fs.access(directory, 5):
                raise PermissionDenied(directory)
            entries = [entry async for entry in fs.scandir(directory)]
        except PermissionDenied:
            if directory == path:
                raise
            continue
        for entry in entries:
            if entry.is_dir():
                found[entry.path] = None
                waiting.append(entry.path)
            elif entry.is_file():
                try:
                    found[entry.path] = await _fields(fs, entry.path)
                except PermissionDenied:
                    found[entry.path] = {}
    return found


async def _fields(fs: ReadHandle, path: str) -> Fields:
    data = await fs.read_bytes(path)
    try:
        own = flat(json.loads(await fs.getxattr(path, "user.fields")))
    except NoAttribute, ValueError:
        own = {}
    try:
        match path.rpartition(".")[2]:
            case "json":
                return flat(json.loads(data)) | own
            case "yaml":
                return flat(yaml.safe_load(data)) | own
            case "toml":
                return flat(tomllib.loads(data.decode())) | own
            case "jsonl":
                return rows(data) | own
    except ValueError, yaml.YAMLError:
        pass
    return own


def flat(document: Any, above: str = "") -> Fields:
    """Return the scalars of nested mappings."""
    found: Fields = {}
    for name, value in document.items() if isinstance(document, dict) else ():
        if isinstance(value, dict):
            found |= flat(value, f"{above}{name}.")
        elif value is not None:
            found[f"{above}{name}"] = "inf" if value == math.inf else value
    return found


def rows(data: bytes) -> Fields:
    """Return the fields of JSON lines."""
    columns: dict[str, list[float]] = {}
    found: Fields = {"rows": 0}
    for line in data.splitlines():
        try:
            row = json.loads(line)
        except ValueError:
            continue
        if isinstance(row, dict):
            found["rows"] += 1
            inner = {f"in.{name}": value for name, value in (row.get("in") or {}).items()}
            for name, given in (row | inner).items():
                value = int(given) if isinstance(given, str) and given.isdecimal() else given
                if number(value):
                    columns.setdefault(name, []).append(value)
    for name, numbers in columns.items():
        known = [value for value in numbers if not math.isnan(value)]
        found[f"{name}.min"] = min(known, default=None)
        found[f"{name}.max"] = max(known, default=None)
        found[f"{name}.last"] = None if math.isnan(numbers[-1]) else numbers[-1]
    return found


# ---------------------------------------------------------------- comparing


def number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def known(fields: Fields, name: str, kind: type) -> bool:
    value = fields.get(name)
    return number(value) if kind is int else isinstance(value, kind)


CONDITIONS: dict[str, Callable[[Fields], bool]] = {
    "": lambda _: True,
    "n < 5 and tag = 'x'": lambda f: known(f, "n", int) and f["n"] < 5 and f.get("tag") == "x",
    "tag in ('x', 'y') or n.max >= 4": lambda f: (
        f.get("tag") in {"x", "y"} or (number(f.get("n.max")) and f["n.max"] >= 4)
    ),
    "not (n > 3) and tag != 'z'": lambda f: (
        known(f, "n", int) and f["n"] <= 3 and known(f, "tag", str) and f["tag"] != "z"
    ),
    "in.ok = true and in.x is null": lambda f: f.get("in.ok") is True and f.get("in.x") is None,
    "n = '8' or n between 2 and 3": lambda f: f.get("n") in {"8", 2, 3},
}


async def compare(fs: AsyncClient, rng: random.Random, at: str = "") -> int:
    """Compare the answers about ROOT with a walk; return the number of entries."""
    verbs = Verbs(fs, at=at or None)
    try:
        walked = await walk(fs.at(at) if at else fs, ROOT)
    except NokvError as error:
        try:
            await verbs.find(ROOT)
        except NokvError as same:
            assert type(same) is type(error), f"{same!r}, not {error!r}"  # noqa: PT017
            return 0
        raise AssertionError(f"no {error!r}") from error
    files = {path: fields for path, fields in walked.items() if fields is not None}
    everything = {name for fields in files.values() for name in fields}
    show = ",".join(sorted(everything))
    found = await verbs.find(ROOT, show=show, limit=10_000)
    got = {row[0]: dict(zip(found.columns[1:], row[1:], strict=True)) for row in found.rows}
    want = {path: dict.fromkeys(everything) | fields for path, fields in files.items()}
    assert got == want, _different(got, want)
    catalog = {}
    for name, count, _ in (await verbs.catalog(ROOT)).rows:
        top = name.removesuffix("min/max/last")
        catalog |= {f"{top}{one}": count for one in MEASURES} if top != name else {name: count}
    counts = Counter(name for fields in files.values() for name in fields)
    assert catalog == counts, _different(catalog, counts)
    directories = await verbs.find(ROOT, rows="directories", limit=10_000)
    inside = {path for path, one in walked.items() if one is None and path.count("/") == 3}
    assert {row[0] for row in directories.rows} == inside
    await _ask(verbs, files, rng)
    return len(walked)


async def _ask(verbs: Verbs[AsyncClient], files: dict[str, Fields], rng: random.Random) -> None:
    where = rng.choice(list(CONDITIONS))
    kept = {path: fields for path, fields in files.items() if CONDITIONS[where](fields)}
    try:
        found = await verbs.find(ROOT, where, sort="n desc", limit=10_000)
        groups = await verbs.aggregate(ROOT, "count, max(n)", by="tag", where=where, rows="files")
    except UnknownField as error:
        name = error.message.rpartition(" ")[2]
        assert not any(name in fields for fields in files.values()), error  # noqa: PT017
        return
    except InvalidArgument as error:
        assert "is never" in error.message  # noqa: PT017
        return
    assert sorted(row[0] for row in found.rows) == sorted(kept), where
    assert found.total == len(kept)
    order = [_place(row[1]) for row in found.rows]
    assert order == sorted(order), found
    by: dict[object, list[Any]] = {}
    for fields in kept.values():
        by.setdefault(fields.get("tag"), []).append(fields.get("n"))
    want = {}
    for tag, values in by.items():
        text = max((one for one in values if isinstance(one, str)), default=None)
        want[tag] = [len(values), max(filter(number, values), default=text)]
    assert {row[0]: row[1:] for row in groups.rows} == want, where


def _place(value: object) -> tuple[int, float]:
    """Sort numbers, then texts, the largest first, then missing values."""
    if value is None:
        return 2, 0
    return (1, -float(value)) if isinstance(value, str) else (0, -float(value))  # type: ignore[arg-type]


def _different(got: Any, want: Any) -> str:
    return "\n".join(
        f"{path}: index {got.get(path)}, walk {want.get(path)}"
        for path in sorted(got.keys() | want.keys())
        if got.get(path) != want.get(path)
    )


class Beside:
    """Another process that asks the same index all the time, until it is killed somewhere."""

    def __init__(self, addresses: str) -> None:
        self._addresses = addresses
        self.kills = 0
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "tests.cluster.index_programs", self._addresses]
        return subprocess.Popen(command, stdout=subprocess.PIPE, cwd=Path(__file__).parents[2])

    def kill(self) -> None:
        """Kill it if it has asked a question, and start the next one."""
        assert self._process.stdout is not None
        if select.select([self._process.stdout], [], [], 0)[0]:
            self.close()
            self.kills += 1
            self._process = self._start()

    def close(self) -> None:
        """Kill it."""
        self._process.kill()
        self._process.communicate()


async def ask_always(addresses: str) -> None:
    """Ask until this process is killed, or its parent is gone."""
    parent = os.getppid()
    async with nokv.connect(addresses, caller=USER) as fs:
        print("asking", flush=True)
        while os.getppid() == parent:
            with suppress(NokvError):
                await Verbs(fs).find(ROOT)


async def run(
    fs: AsyncClient,
    user: AsyncClient,
    rng: random.Random,
    rounds: int,
    beside: Beside | None = None,
) -> tuple[int, Counter[str]]:
    """Change the namespace and compare, for root and another user. Return what was compared."""
    world, compared = World(fs, rng), 0
    for _ in range(rounds):
        await world.look()
        world.log.clear()
        for _ in range(rng.choice([1, 3, 10, 30])):
            await world.step()
            if beside is not None and rng.random() < 0.1:
                beside.kill()
        try:
            for who in (fs, user):
                compared += await compare(who, rng)
            past = [name for path, name in world.snapshots if path in {"/w", ROOT}]
            if past and rng.random() < 0.3:
                compared += await compare(rng.choice([fs, user]), rng, rng.choice(past))
        except BaseException:
            print("the last changes:", *world.log, sep="\n  ")
            raise
    return compared, world.done


if __name__ == "__main__":
    asyncio.run(ask_always(sys.argv[1]))
