"""The world in which a token works: its scopes, and secrets around them, in them and in their past.

Modes protect almost none of the secrets, because the token's user owns them. Every secret has a
mark in its contents, hash, object, attribute and group, and some in their names. The token never
sends a mark, so no answer to it may contain one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache
from typing import Any

from tests.tokens.twins import ROOT, Twins

from nokv.types import commands as c
from nokv.types.copies import SetQuota
from nokv.types.formats import STATE_FORMAT
from nokv.types.locks import SetLock
from nokv.types.merges import Refill
from nokv.types.reads import GetAttr
from nokv.types.shards import AddShard, MakeTree, Place, ShardMember
from nokv.types.tokens import NEVER, CreateToken, MakeScope, hash_secret, id_of
from nokv.types.trash import Trash
from nokv.types.values import (
    At,
    Caller,
    ChunkMap,
    Extent,
    Grant,
    ObjectPart,
    Scope,
    ScopeKind,
    Volume,
)
from nokv.types.views import Clone, SnapshotCreate, WorkspaceConvert, WorkspaceCreate

MARK = "SECRET"
SECRET_GID = 31337007
UID, OTHER_UID = 1000, 2000
USER = Caller(UID, UID, (50,))
"""The token's user, without the token."""
DAY_NS = 86_400 * 10**9
SESSION_NS = 50 * 10**9

Path = tuple[bytes, ...]


def parts(path: str) -> Path:
    return tuple(name.encode() for name in path.split("/") if name)


def joined(path: Path) -> bytes:
    return b"/" + b"/".join(path)


def entry(path: Path) -> tuple[At, bytes]:
    """Return the parent and the name."""
    return At(path=path[:-1]), path[-1]


def inline(data: bytes) -> tuple[ChunkMap, ...]:
    return (ChunkMap(0, (), (Extent(0, len(data), data=data),)),)


def stored(length: int, sums: bytes = bytes(8)) -> tuple[ChunkMap, ...]:
    return (ChunkMap(0, (ObjectPart(0, 0, 0, length, sums),), (Extent(0, length, 0),)),)


def with_token(name: str, scopes: tuple[Scope, ...]) -> Caller:
    grant = Grant(id_of(hash_secret(name)), name, scopes)
    return Caller(USER.uid, USER.gid, USER.groups, grant=grant)


@dataclass
class World:
    """A shard with a token, and what the checks must know about it."""

    twins: Twins
    top: Path
    """The directory that contains everything, except on shard 0 the private workspace."""
    caller: Caller = ROOT
    paths: dict[Scope, Path] = field(default_factory=dict)
    """Where the token's scopes are at first."""
    private: Path = ()
    """The token's own workspace."""
    far: list[Path] = field(default_factory=list)
    """Placed directories that have a scope on another shard."""
    sessions: list[int] = field(default_factory=list)
    """Those of the token."""
    neighbour: tuple[Caller, int] = (ROOT, 0)
    """Another token of the same user, and its session."""
    secret_inodes: set[int] = field(default_factory=set)
    guarded: set[int] = field(default_factory=set)
    """Inodes in write scopes that another user owns, and that the token's user may not write."""
    hidden: list[tuple[int, int]] = field(default_factory=list)
    """(view, inode) of secrets that no path reaches."""

    def path(self, below: str) -> Path:
        return (*self.top, *parts(below))

    def at(self, below: str) -> At:
        return At(path=self.path(below))

    def do(self, op: c.Op, caller: Caller = ROOT, session: int | None = None) -> Any:
        return self.twins.do(op, caller, session)

    def open(self, caller: Caller, nonce: bytes) -> int:
        session: int = self.do(c.OpenSession(nonce.ljust(16), SESSION_NS), caller, 0).session
        return session

    def directory(self, path: Path, *, is_view: bool = False) -> None:
        self.do((WorkspaceCreate if is_view else c.Mkdir)(*entry(path), 0o777))
        self.do(c.SetAttr(At(path=path), uid=UID, gid=UID))

    def file(self, path: Path) -> None:
        self.do(c.Publish(*entry(path), c.PublishMode.REPLACE, 0o666, 5, 0, inline(b"plain")))
        self.do(c.SetAttr(At(path=path), uid=UID, gid=UID))
        self.do(c.SetXattr(At(path=path), b"user.a", b"plain"))

    def fill(self, path: Path) -> None:
        """Give a directory ordinary contents."""
        self.directory((*path, b"d"))
        self.file((*path, b"f"))
        self.file((*path, b"d", b"g"))
        self.do(c.Symlink(At(path=path), b"l", b"d/g"))

    def mark(self, path: Path) -> None:
        """Mark the attributes of a file or directory."""
        self.do(c.SetAttr(At(path=path), gid=SECRET_GID))
        self.do(c.SetXattr(At(path=path), b"user.a", MARK.encode()))
        self.do(c.SetXattr(At(path=path), f"user.{MARK}".encode(), b""))

    def secret_body(self, path: Path, sha256: bytes = b"") -> tuple[int, int]:
        upload = self.twins.full.machine.version % 4096
        chunks, mode = stored(9, MARK.encode().ljust(8)), c.PublishMode.REPLACE
        attr = self.do(c.Publish(*entry(path), mode, 0o666, 9, upload, chunks, sha256=sha256)).attr
        return attr.view, attr.inode

    def secret(self, path: Path) -> tuple[int, int]:
        """Create a secret file of the token's user; return its view and inode."""
        place = self.secret_body(path, MARK.encode().ljust(32))
        self.do(c.SetAttr(At(path=path), uid=UID))
        self.mark(path)
        return place

    def secrets(self, path: Path) -> None:
        """Put secrets into a directory, with names that can be guessed and names that cannot."""
        below = (*path, b"s")
        self.directory(below)
        self.mark(below)
        self.secret_inodes.add(self.twins.ask(GetAttr(At(path=below))).attr.inode)
        for one in ((*path, MARK.encode()), (*below, b"f")):
            self.secret_inodes.add(self.secret(one)[1])
        self.do(c.Symlink(At(path=path), b"sl", MARK.encode()))

    def snapshot(self, below: str, name: str, message: str = "", caller: Caller = USER) -> int:
        op = SnapshotCreate(self.at(below), name, joined(self.path(below)), DAY_NS, message)
        number: int = self.do(op, caller).snapshot
        return number

    def scope(self, kind: ScopeKind, path: Path) -> Scope:
        placed = 0 if self.top == (b"top",) else int(path[0])
        return Scope(kind, self.do(MakeScope(At(path=path))).number, placed)


@cache
def built(shard: int) -> World:
    """Return the world of shard 0 or 1. Call `twins.restore()` before each use."""
    world = World(Twins(), parts("7/top" if shard else "top"))
    _begin(world, shard)
    _before_the_scopes(world)
    _scopes(world, shard)
    _inside(world)
    with world.twins.only_full():
        _outside(world)
    world.sessions += [world.open(world.caller, nonce) for nonce in (b"first", b"second")]
    world.twins.save()
    return world


def _begin(w: World, shard: int) -> None:
    w.do(c.RaiseFormat(STATE_FORMAT))
    w.do(c.InitVolume(Volume("0" * 32, "memory"), 1, shard=shard))
    w.twins.session = w.open(ROOT, b"operator")
    w.do(c.LeaseUploads(4096))
    if shard:
        for number in (7, 8, 9):
            w.do(MakeTree(number, 0o777, UID, UID))
    else:
        w.do(c.ReserveNames())
        w.do(AddShard(1, (ShardMember(1, "peer", "rpc"),)))
    for below in ("", "team", "team/me", "plain", "plain/part", "origin", "origin/part"):
        w.directory(w.path(below))
    for below in ("data", "data/out", "moved", "team/next"):
        w.directory(w.path(below), is_view=True)
    for below in ("team/me", "plain/part", "origin/part", "data", "data/out"):
        w.fill(w.path(below))
    for below in ("", "team", "moved", "plain"):
        w.mark(w.path(below))
    w.do(SetQuota(w.at("team"), 10**6, 10**12))


def _before_the_scopes(w: World) -> None:
    """Let pins and origins retain secrets that the directories no longer have."""
    with w.twins.only_full():
        for path in (w.top[:-1], *map(w.path, ("", "team", "team/next", "plain", "origin"))):
            w.secrets(path)
    for below in ("team/me", "plain/part", "origin/part"):
        w.file(w.path(f"{below}/linked"))
        name = f"{MARK}-{len(below)}".encode()
        w.do(c.Link(w.at(f"{below}/linked"), w.at(f"{below}/.."), name))
    past = ("team/me", "data", "origin/part", "plain/part")
    for below in past:
        w.hidden.append(w.secret(w.path(f"{below}/old")))
        w.secret_body(w.path(f"{below}/f"), MARK.encode().ljust(32))
        w.secret_body(w.path(f"{below}/patched"), MARK.encode().ljust(32))
    with w.twins.only_full():
        w.snapshot("", "ancient", MARK)
        w.do(c.PinView(0, below=True), USER, w.open(USER, b"reader"))
        w.do(c.CreateBackup(MARK, 1, DAY_NS, MARK, MARK))
    w.do(Clone(w.at("origin/part"), w.at("team"), b"copy", command=MARK.encode()), USER)
    for below in ("team/me", "data", "team/copy", "plain/part"):
        w.do(c.Unlink(w.at(below), b"old"))
        w.file(w.path(f"{below}/f"))
        patch = c.PublishMode.PATCH
        w.do(c.Publish(w.at(below), b"patched", patch, 0, 9, 0, inline(b"plaintext")))
    _cross_the_border(w)
    w.do(WorkspaceConvert(w.at("team"), b"me"))


def _cross_the_border(w: World) -> None:
    """Rename files into and out of a future scope, between snapshots of it, and merge above it."""
    me, team = w.at("team/me"), w.at("team")
    came, went = f"{MARK}-came".encode(), f"{MARK}-went".encode()
    w.secret((*team.path, came))
    w.file((*me.path, b"went"))
    w.snapshot("team/me", "early")
    w.do(c.Rename(me, b"went", team, went))
    w.secret_body((*team.path, went), MARK.encode().ljust(32))
    w.do(c.RemoveXattr(At(path=(*team.path, came)), f"user.{MARK}".encode()))
    w.file((*team.path, came))
    w.do(c.Rename(team, came, me, b"came"))
    w.snapshot("team/me", "late")
    w.do(Clone(team, w.at(""), b"draft"), USER)
    w.snapshot("draft", "source")
    w.snapshot("team", "target")
    step = Refill(w.at("draft/me/f"), w.at("team/me/d/g"), is_staged=True)
    w.do(c.Merge("target", "source", (), (step,), DAY_NS, MARK), USER)


def _scopes(w: World, shard: int) -> None:
    private = w.private = parts("9/own" if shard else ".nokv/own")
    w.directory(private, is_view=True)
    w.do(Clone(w.at("team/me"), w.at("team"), b"mirror", keep_base=True), USER)
    wanted = {
        w.path("team/me"): ScopeKind.WRITE,
        w.path("team/copy"): ScopeKind.WRITE,
        w.path("team/mirror"): ScopeKind.READ,
        w.path("data"): ScopeKind.READ,
        w.path("data/out"): ScopeKind.WRITE,
        private: ScopeKind.PRIVATE,
    }
    if shard:
        w.fill((b"8",))
        wanted[b"8",] = ScopeKind.WRITE
    w.paths = {w.scope(kind, path): path for path, kind in wanted.items()}
    shown = w.snapshot("plain/part", "shown")
    w.secret_body(w.path("plain/part/f"), MARK.encode().ljust(32))
    scopes = (*w.paths, Scope(ScopeKind.SNAPSHOT, shown, 7 * shard))
    if not shard:
        w.directory(w.path("remote"))
        w.mark(w.path("remote"))
        w.far.append(w.path("remote/far"))
        placed = w.do(Place(w.at("remote"), b"far", 0o777, 1)).view
        scopes += (Scope(ScopeKind.WRITE, (1 << 45) + 5, placed),)
        w.do(Place(At(path=private), b"away", 0o777, 1))
        w.do(CreateToken("agent", hash_secret("agent"), UID, UID, USER.groups, scopes, NEVER))
    w.caller = with_token("agent", scopes)


def _inside(w: World) -> None:
    """Add links that lead out, and files that modes protect."""
    me = w.at("team/me")
    w.do(c.Symlink(me, b"up", b".."))
    w.do(c.Symlink(me, b"out", b"../s/f"))
    w.do(c.Symlink(me, b"abs", joined(w.path("s"))))
    w.do(c.Symlink(me, b"data", joined(w.path("data"))))
    for below in ("team/me", "data"):
        closed, shut = w.path(f"{below}/closed"), w.path(f"{below}/shut")
        w.guarded.add(w.do(c.Mkdir(*entry(closed), 0o700)).attr.inode)
        w.secrets(closed)
        w.directory((*closed, b"view"), is_view=True)
        w.secrets((*closed, b"view"))
        w.snapshot(f"{below}/closed/s", f"closed-{len(below)}", MARK, ROOT)
        w.guarded.add(w.secret_body(shut)[1])
        w.do(c.SetAttr(At(path=shut), mode=0o600, uid=OTHER_UID))
        w.file(w.path(f"{below}/gone"))
        w.do(Trash(w.at(below), b"gone"), USER)
        w.secret((*closed, MARK.encode() * 2))
        w.do(Trash(At(path=closed), MARK.encode() * 2))
        inner = w.twins.ask(GetAttr(At(path=(*closed, b"view")))).attr
        w.do(Trash(At(inner.view, inner.inode), MARK.encode()), USER)
        w.snapshot(below, f"user-{len(below)}")
        w.snapshot(below, f"root-{len(below)}", caller=ROOT)
    w.directory(w.path("team/me/inner"), is_view=True)
    scopes = tuple(w.scope(ScopeKind.WRITE, w.path(one)) for one in ("team/me/inner", "team/next"))
    neighbour = with_token("neighbour", scopes)
    w.neighbour = neighbour, w.open(neighbour, b"neighbour")
    w.file(w.path("team/me/inner/f"))
    w.do(SetLock(w.at("team/me/inner/f"), 0, 1, write=True), *w.neighbour)
    w.do(c.PinView(w.twins.ask(GetAttr(w.at("team/me/inner"))).attr.view), *w.neighbour)
    op = SnapshotCreate(w.at("team/me/inner"), "neighbours", joined(w.path("team/me/inner")))
    w.do(op, *w.neighbour)


def _outside(w: World) -> None:
    """Add what the same user and another token do elsewhere."""
    private = (*w.private[:-1], b"theirs")
    for path in (private, w.path("rival")):
        w.directory(path, is_view=True)
        w.secrets(path)
    scopes = (w.scope(ScopeKind.WRITE, w.path("rival")), w.scope(ScopeKind.PRIVATE, private))
    rival = with_token(MARK, scopes)
    session = w.open(rival, b"rival")
    w.do(SnapshotCreate(w.at("rival"), "rivals", joined(w.path("rival")), 0, MARK), rival, session)
    w.do(Clone(w.at("rival"), At(path=private), b"copy", keep_base=True), rival, session)
    w.do(Clone(w.at("team/me"), At(path=w.top), MARK.encode() * 2), USER)
    w.do(Clone(At(), At(path=w.top), MARK.encode() * 3, "user-7"), USER)
    w.do(Trash(w.at("rival"), b"sl"), rival, session)
    w.hidden.append(w.secret(w.path("s/gone")))
    w.do(Trash(w.at("s"), b"gone"), USER)
    for below in ("rival/s/f", "s/f"):
        w.do(SetLock(w.at(below), 0, 1, write=True, pid=SECRET_GID), USER, w.open(USER, b"locker"))
    view = w.twins.ask(GetAttr(w.at("rival"))).attr.view
    w.hidden.append((view, w.do(c.StageBegin(view, 0o40777), rival, session).attr.inode))
    w.do(c.PinView(view), rival, session)
    w.secret(w.path(f"plain/part/{MARK}"))
    w.snapshot("plain/part", "later", MARK)
    w.snapshot("origin/part", "origins", MARK)
    w.snapshot("s", "siblings", MARK)
    w.do(c.SetAttr(w.at("rival/s/f"), mtime_ns=SECRET_GID), rival, session)
    if w.far:
        w.do(Place(w.at("remote"), MARK.encode(), 0o777, 1))
