"""Random log entries of many alike commands, among others that change what those find."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

from tests.unit.state.files import inline, part
from tests.unit.state.shard import ALICE, ROOT, Shard, at

from nokv.errors import NokvError
from nokv.types import commands as c
from nokv.types.copies import NO_LIMIT, SetQuota
from nokv.types.limits import RESULT_WINDOW
from nokv.types.locks import SetLock
from nokv.types.reads import AttrReply, DirPage, GetAttr, GetUsage, ReadDir, UsageReply
from nokv.types.trash import Trash
from nokv.types.values import At, ChunkMap, Extent, FileType
from nokv.types.views import Clone, Flatten, Rollback, SnapshotCreate, SnapshotDelete

PATHS = ("a", "a/b", "a/b/c", "a/d", "link", "link/b", "a/b/..", "a/w", "a/w/c", "a/w/..", "w/b")
"""`link` leads to `a`. Each `w` is a clone."""
TARGETS = (b"/a", b"/a", b"a/b")


def below(directory: At, name: bytes) -> At:
    return At(directory.view, directory.inode, (*directory.path, name))


class BusyProgram:
    """Draws entries for a shard. It reads the shard between them, so that most commands succeed."""

    def __init__(self, shard: Shard, seed: int) -> None:
        self.shard, self.rng = shard, random.Random(seed)
        self.sessions = [shard.open(bytes([number]) * 16) for number in (2, 3)]
        self.seqs, self.uploads, self.sent = Counter[int](), Counter[int](), list[c.Command]()
        self.session, self.number = self.sessions[0], 0
        self.files: dict[At, list[bytes]] = {}
        """Addresses of directories, by path and by handle, and the files in each."""
        shard.do(c.SetAttr(at(), mode=0o777))
        for session in self.sessions:
            self.session = session
            shard.entry(self.command(c.LeaseUploads(1000)))

    def entry(self) -> list[c.Command]:
        rng, entry = self.rng, [self.command(op) for op in self.repairs()]
        self.look()
        places = rng.sample(list(self.files), min(len(self.files), rng.choice([1, 1, 2, 4])))
        kinds = rng.sample(range(7), rng.choice([1, 1, 2, 7]))
        odd = rng.choice([0, 0.05, 0.2])
        for _ in range(rng.choice([1, 2, 5, 12, 30])):
            if rng.random() < 0.2:
                self.session = rng.choice(self.sessions)
            if rng.random() < odd / 5:
                entry.append(rng.choice(self.sent[-40:]))
            elif rng.random() < odd:
                entry += map(self.command, self.disturbed(rng.choice(places)))
            else:
                entry.append(self.command(self.usual(rng.choice(kinds), rng.choice(places))))
        return entry

    def command(self, op: c.Op) -> c.Command:
        rng, session = self.rng, self.session
        self.seqs[session] += 1
        seq = self.seqs[session]
        acked = max(seq - rng.choice([1, 20, RESULT_WINDOW]), 0)
        is_admin = isinstance(op, SetQuota | c.SetAttr | Clone | SnapshotCreate | Rollback)
        is_alice = not is_admin and (session == self.sessions[0]) == (rng.random() < 0.9)
        caller = ALICE if is_alice else ROOT
        paths: tuple[c.Predicate, ...] = ()
        if isinstance(op, c.Unlink) and self.shard.machine.counters.format >= c.LeadsTo.SINCE:
            way = below(op.parent, b"." if seq % 8 else b"..")
            paths = () if op.parent.path else (c.LeadsTo(way, way.view, way.inode),)
        self.sent.append(c.Command(c.COMMAND_FORMAT, session, seq, acked, caller, op, paths))
        return self.sent[-1]

    def repairs(self) -> list[c.Op]:
        """Now and then, return commands that make the tree of PATHS again."""
        if self.files and self.rng.random() < 0.85:
            return []
        ops: list[c.Op] = [c.Symlink(at(), b"link", b"/a")]
        for path in ("a", "a/b", "a/b/c", "a/d"):
            parent, _, name = path.rpartition("/")
            ops += [
                c.Mkdir(at(parent), name.encode(), 0o777),
                c.SetAttr(at(path), mode=0o777, flags=0),
                SetQuota(at(path), 0, 0),
            ]
        return [*ops, Clone(at("a"), at(), b"w"), Clone(at("a/b"), at("a"), b"w")]

    def look(self) -> None:
        self.files = {at(): []}
        for place in map(at, PATHS):
            try:
                page = self.shard.read(ReadDir(place, b"", 30))
            except NokvError:
                continue
            assert isinstance(page, DirPage)
            names = [one.name for one in page.entries if one.file_type == FileType.REGULAR]
            self.rng.shuffle(names)
            self.files[place] = self.files[At(page.directory.view, page.directory.inode)] = names

    def fresh(self) -> bytes:
        self.number += 1
        return b"%d" % self.number

    def old(self, place: At, *, remove: bool = False) -> bytes:
        names = self.files[place]
        return (names.pop() if remove else self.rng.choice(names)) if names else b"none"

    def usual(self, kind: int, place: At) -> c.InnerOp:
        rng, name = self.rng, self.fresh()
        if kind == 0 and self.files[place]:
            return c.Unlink(place, self.old(place, remove=True))
        if kind == 1:
            return self.publish(place, self.old(place), c.PublishMode.REPLACE)
        if kind == 2:
            return c.Mkdir(place, b"d" + name, 0o755)
        if kind == 3:
            return c.Symlink(place, b"s" + name, b"target")
        self.files[place].append(name)
        if kind == 4:
            return c.Create(place, name, 0o666, rng.choice([0, 0o002]))
        return self.publish(place, name, rng.choice([c.PublishMode.CREATE, c.PublishMode.REPLACE]))

    def publish(self, place: At, name: bytes, mode: int) -> c.Publish:
        size, upload = self.rng.choice([0, 3, 3, 7, 50]), 0
        chunks = (inline(b"x" * size),) if size else ()
        if size == 50:
            self.uploads[self.session] += 1
            upload = self.uploads[self.session]
            chunks = (ChunkMap(0, (part(size),), (Extent(0, size, 0),)),)
        return c.Publish(place, name, mode, 0o666, size, upload, chunks)

    def quota(self, place: At) -> c.Op:
        """Return a quota that the next few commands reach."""
        try:
            usage = self.shard.read(GetUsage(place))
        except NokvError:
            return SetQuota(place, 0, 0)
        assert isinstance(usage, UsageReply)
        if self.rng.random() < 0.5:
            return SetQuota(place, usage.entries + self.rng.randrange(1, 6), NO_LIMIT)
        return SetQuota(place, NO_LIMIT, usage.bytes + self.rng.randrange(1, 60))

    def flatten(self) -> c.Op:
        try:
            found = self.shard.read(GetAttr(at(self.rng.choice(["w", "a/w"]))))
        except NokvError:
            return c.Reap(5)
        assert isinstance(found, AttrReply)
        return Flatten(found.attr.view, 50)

    def disturbed(self, place: At) -> list[c.Op]:
        """Return an unusual command between two that use one address."""
        kind, twice = self.rng.randrange(12), [c.Create(at("a/d"), b"twice", 0o666)] * 2
        swap = c.Rename(at("a/b"), b"c", at("a"), b"d", c.RenameFlag.EXCHANGE)
        ops = [self.other(place)]
        if kind == 0:
            place = at("link")
            ops = [c.Unlink(at(), b"link"), c.Symlink(at(), b"link", self.rng.choice(TARGETS))]
        elif kind == 1:
            place, ops = at("a/d"), [swap]
        elif kind == 2:  # a walk and a move that are undone
            place, ops = at(self.rng.choice(["a/d", "a/b/c"])), [c.Atomic((swap, *twice))]
        elif kind == 3 and self.files[place]:
            name = self.old(place, remove=True)
            ops = [SetLock(below(place, name), 0, 1, write=False), c.Unlink(place, name)]
        name = self.fresh()
        if self.rng.random() < 0.3:
            ops.append(c.SetAttr(below(place, name), size=1))
        return [c.Create(place, name, 0o666), *ops, c.Create(place, self.fresh(), 0o666)]

    def other(self, place: At) -> c.Op:
        rng, file = self.rng, below(place, self.old(place))
        parent, _, text = rng.choice(["a", "a/b", "a/b/c", "a/w", "w"]).rpartition("/")
        above, name, anywhere = at(parent), text.encode(), rng.choice(list(self.files))
        directory, snapshot = below(above, name), f"s{rng.randrange(4)}"
        makers: tuple[Callable[[], c.Op], ...] = (
            lambda: c.SetAttr(place, mode=rng.choice([0o700, 0o755, 0o1777, 0o2777])),
            lambda: c.SetAttr(directory, mode=rng.choice([0o700, 0o777]), gid=rng.choice([0, 7])),
            lambda: c.SetAttr(place, flags=rng.randrange(3)),
            lambda: c.SetAttr(file, size=rng.randrange(9)),
            lambda: c.Create(place, rng.choice([b"..", b"a/b", self.old(place)]), 0o644),
            lambda: c.Link(file, place, self.fresh()),
            lambda: c.Link(file, anywhere, self.fresh()),
            lambda: SetLock(file, 1, 1, write=False),
            lambda: c.Rename(above, name, anywhere, b"d" + self.fresh()),
            lambda: rng.choice([c.RemoveTree, Trash])(above, name),
            lambda: SnapshotCreate(directory, snapshot, b"/a"),
            lambda: SnapshotDelete(snapshot),
            lambda: Rollback(above, name, snapshot, b"/a", 10**9),
            lambda: Clone(directory, at(), b"d" + self.fresh()),
            lambda: c.PinView(0),
            lambda: self.quota(place),
            lambda: self.quota(directory),
            lambda: c.Reap(20),
            self.flatten,
            lambda: c.Atomic(tuple(self.usual(rng.randrange(7), place) for _ in range(3))),
        )
        return rng.choice(makers)()
