"""A builder for each command and read. A builder may send commands that prepare its request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args

from msgspec.structs import replace
from tests.tokens.drawing import (
    NAMES,
    Draw,
    anything,
    has_name,
    is_directory,
    is_file,
    is_link,
    is_view,
)
from tests.tokens.survey import Area, Node
from tests.tokens.world import DAY_NS, MARK, OTHER_UID, SESSION_NS, UID, inline, joined, stored

from nokv.types import commands as c
from nokv.types import (
    copies,
    delegations,
    diffs,
    gc,
    locks,
    logs,
    merges,
    moments,
    runs,
    schedules,
    shards,
    space,
    tokens,
    trash,
)
from nokv.types import reads as r
from nokv.types import views as v
from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange, GetAdminSecrets
from nokv.types.certificates import (
    ListRevoked,
    RevokeCertificate,
)
from nokv.types.clients import EvictClient, ListLocks
from nokv.types.damage import ListDamaged, MarkDamaged
from nokv.types.encryption import SetKmsKey
from nokv.types.formats import STATE_FORMAT
from nokv.types.inline import ListInline, MoveClosed, MoveInline
from nokv.types.mount_caches import SetMountCaches
from nokv.types.s3 import Prune
from nokv.types.sources import (
    AddSource,
    FindForeign,
    FindImported,
    Import,
    ImportedFile,
    ListSources,
    RemoveSource,
    Source,
)
from nokv.types.streams import AfterCopy, Retention, SetKeep, SetStreaming
from nokv.types.values import At, Lease, Marks, Scope, ScopeKind, Volume
from nokv.types.write_back import GetWriteBack

Builder = Callable[[Draw], Any]

COMMANDS: tuple[type, ...] = get_args(c.Op)
READS: tuple[type, ...] = get_args(r.Read)
INNER: tuple[type, ...] = get_args(c.InnerOp)

_MEMBER = shards.ShardMember(2, "peer", "rpc")
_SOURCE = Source("", "bucket", "data")


def _path(node: Node) -> bytes:
    return joined(node.path).replace(MARK.encode(), b"x")


def _upload(d: Draw) -> int:
    first: int = d.do(c.LeaseUploads(1)).first
    return first


def _target(d: Draw) -> tuple[At, bytes]:
    return d.free() if d.chance(2) else d.entry(d.named(is_file))


def _directory_entry(d: Draw) -> tuple[At, bytes]:
    if d.chance(2):
        return d.entry(d.named(is_directory))
    place = d.free()
    d.do(c.Mkdir(*place, 0o777))
    return place


def _trashed(d: Draw) -> tuple[int, int]:
    """Return the view and id of an entry of the trash."""
    row = d.trashed() if d.chance(2) else d.do(trash.Trash(*_directory_entry(d)))
    return row.view, row.trash


def _link(d: Draw) -> c.Link:
    node = d.node(is_file)
    return c.Link(d.at(node), *d.free(node.view))


def _rename(d: Draw) -> c.Rename:
    node = d.named()
    assert node.parent is not None
    if d.chance(3):
        other = d.named(lambda one: d.is_hostile or one.view == node.view)
        return c.Rename(*d.entry(node), *d.entry(other), d.one((0, 2)))
    return c.Rename(*d.entry(node), *d.free(node.parent.view))


def _set_attr(d: Draw) -> c.SetAttr:
    choices: list[dict[str, Any]] = [{"mode": 0o777}, {"size": 3}, {"mtime_ns": c.TIME_NOW}]
    if d.is_hostile:
        choices += [{"uid": OTHER_UID}, {"uid": UID}, {"gid": 0}, {"flags": 1}, {"mode": 0o600}]
    return c.SetAttr(d.address(), **d.one(choices))


def _publish(d: Draw) -> c.Publish:
    parent, name = (d.address(is_file), b"") if d.chance(3) else _target(d)
    mode = d.one((c.PublishMode.REPLACE, c.PublishMode.REPLACE, c.PublishMode.APPEND))
    if d.chance(2):
        return c.Publish(parent, name, mode, 0o666, 4, 0, inline(b"mine"))
    if d.chance(4):
        attr = d.world.twins.ask(r.GetAttr(d.node(is_file).handle)).attr
        at, version = At(attr.view, attr.inode), d.world.twins.full.machine.version
        fold = c.PublishMode.FOLD
        return c.Publish(at, b"", fold, 0, 4, _upload(d), stored(4), version, body=attr.body)
    return c.Publish(parent, name, mode, 0o666, 4, _upload(d), stored(4))


def _packed(d: Draw) -> c.Atomic:
    upload = _upload(d)
    one = c.PublishPacked(*_target(d), c.PublishMode.REPLACE, 0o666, 4, upload, 0)
    return c.Atomic((c.Pack(upload, 8, bytes(8)), one))


def _move_closed(d: Draw) -> MoveClosed:
    attr = d.world.twins.ask(r.GetAttr(d.node(is_file).handle)).attr
    file = attr.inode, attr.body or 1, d.world.twins.full.machine.version, 4
    return MoveClosed(attr.view, (file,), _upload(d), bytes(8))


def _atomic(d: Draw) -> c.Atomic:
    kinds = [d.one(INNER) for _ in range(d.one((1, 2, 3)))]
    hostile, ops = d.is_hostile, list[Any]()
    for number, kind in enumerate(kinds):
        d.is_hostile = hostile and number == len(kinds) - 1
        op = BUILDERS[kind](d)
        ops += op.ops if isinstance(op, c.Atomic) else [op]
    return c.Atomic(tuple(ops), d.address(is_directory) if d.chance(2) else None)


def _stage_begin(d: Draw) -> c.StageBegin:
    node = d.node(is_directory)
    if d.chance(2):
        return c.StageBegin(d.view(), 0o40777)
    return c.StageBegin(node.view, 0o40777, d.address(lambda one: d.is_hostile or one == node))


def _stage(d: Draw, view: int) -> tuple[int, int]:
    if d.is_hostile and d.chance(4):
        return d.one(d.world.hidden)
    if view not in d.survey.written_views:
        view = d.one(d.survey.nodes(Area.WRITE)).view
    return view, d.do(c.StageBegin(view, 0o40777)).attr.inode


def _stage_swap(d: Draw) -> c.StageSwap:
    if d.chance(2):
        node = d.node(is_directory)
        return c.StageSwap(*_stage(d, node.view), d.at(node), d.name(), c.StageMode.CREATE)
    node = d.named(is_directory)
    assert node.parent is not None
    stage = _stage(d, node.parent.view)
    return c.StageSwap(*stage, *d.entry(node), c.StageMode.REPLACE, d.chance(2))


def _restore(d: Draw) -> trash.RestoreTrash:
    view, number = _trashed(d)
    if d.chance(2):
        return trash.RestoreTrash(view, number)
    if d.chance(2):
        return trash.RestoreTrash(view, number, *d.entry(d.named()), exchange=True)
    return trash.RestoreTrash(view, number, *d.free(view))


def _copy(d: Draw) -> copies.Copy:
    source, version = d.source(is_file)
    return copies.Copy(source, *_target(d), copies.CopyMode.REPLACE, 0o666, version)


def _copy_range(d: Draw) -> copies.CopyRange:
    source, version = d.source(is_file)
    return copies.CopyRange(source, d.address(is_file), 0, 0, 9, version)


def _clone(d: Draw) -> v.Clone:
    source, (parent, name) = d.address(is_directory, is_source=True), d.free()
    d.is_reading = True
    snapshot = d.snapshot()[0] if d.chance(2) else ""
    return v.Clone(source, parent, name, snapshot, keep_base=d.chance(3))


def _move(d: Draw) -> c.Atomic:
    node = d.named(is_directory)
    first = v.CloneFirst(d.at(node), *d.free())
    return c.Atomic((first,) if d.chance(3) else (first, c.RemoveTree(*d.entry(node))))


def _snapshot(d: Draw) -> v.SnapshotCreate:
    node = d.node(is_directory, is_source=True)
    path = _path(d.node(is_directory) if d.strays() else node)
    name = f"run-{UID}-{d.label()}" if d.is_hostile and d.chance(6) else d.label()
    return v.SnapshotCreate(d.at(node), name, path, d.one((0, DAY_NS)), is_temporary=d.chance(2))


def _snapshot_name(d: Draw) -> str:
    d.is_reading = True
    return d.snapshot()[0] if d.chance(2) else d.snapshot_of(d.node(is_directory))


def _replaceable(d: Draw) -> Node:
    return d.node(lambda one: one.is_directory and has_name(one))


def _rollback(d: Draw) -> v.Rollback:
    node = _replaceable(d)
    if d.strays():  # a snapshot of the same path counts too
        name, snapshot = d.snapshot()
        return v.Rollback(*d.entry(node), name, snapshot.path.replace(MARK.encode(), b"x"), DAY_NS)
    found = d.survey.snapshots().items()
    older = [name for name, one in found if (one.view, one.inode) == node[:2]]
    name = d.one(older) if older else d.snapshot_of(node)
    path = _path(d.node() if d.strays() else node)
    return v.Rollback(*d.entry(node), name, path, DAY_NS)


def _changed_copy(d: Draw, node: Node, snapshot: str = "") -> Node:
    """Clone a directory into the token's private workspace, and change the clone."""
    name, parent = d.label().encode(), d.world.private
    made = d.do(v.Clone(node.handle, At(path=parent), name, snapshot, keep_base=d.chance(2)))
    d.do(c.Create(At(made.view, made.inode), d.label().encode(), 0o666))
    return Node(made.view, made.inode, node.file_type, (*parent, name), None)


def _accept(d: Draw) -> v.Accept:
    node = _replaceable(d)
    since = d.snapshot_of(node)
    snapshot = d.snapshot_of(_changed_copy(d, node, since))
    return v.Accept(*d.entry(node), since, snapshot, _path(node), DAY_NS)


def _worked_in(d: Draw) -> At:
    return d.address(is_view) if d.strays() else _pair(d)[1].handle


def _pair(d: Draw) -> tuple[Node, Node]:
    """Return the target and source of a merge."""
    if d.strays():  # the operator's clones, whose origins lie in other scopes or outside
        roots = d.survey.roots(Area.WRITE, Area.READ)
        return d.one(roots), d.one(roots)
    node = d.node(is_directory, is_source=True)
    copy = _changed_copy(d, node)
    return (copy, node) if d.chance(3) else (node, copy)


def _steps(d: Draw, target: Node, source: str) -> tuple[c.MergeStep, ...]:
    shown = d.survey.snapshots()[source]
    theirs = d.survey.walk(shown.view, shown.inode, shown.version)
    ours = d.survey.walk(target.view, target.inode)
    if d.strays():
        record = d.world.twins.full.machine.view(shown.view)
        theirs = d.survey.walk(shown.view, record.root if record else 1, shown.version)
    steps: list[c.MergeStep] = []
    for _ in range(d.one((0, 1, 1, 2))):
        kind = d.one((merges.Bring, merges.Refill, d.one(get_args(c.MergeStep))))
        if kind is merges.Bring:
            node = d.one(list(filter(has_name, theirs)))
            assert node.parent is not None
            parent = d.address(is_directory) if d.strays() else d.within(ours, is_directory)
            steps.append(merges.Bring(node.parent.handle, node.path[-1], parent, d.name()))
        elif kind is merges.BringStaged:
            stage = At(*_stage(d, target.view))
            d.do(c.Mkdir(stage, b"built", 0o777))
            parent = d.address(is_directory) if d.strays() else d.within(ours, is_directory)
            steps.append(merges.BringStaged(stage, b"built", parent, d.name()))
        elif kind is merges.Refill:
            file = d.address(is_file) if d.strays() else d.within(ours, is_file)
            is_staged = d.chance(3)
            at = d.address(is_file, is_source=True) if is_staged else d.within(theirs, is_file)
            steps.append(merges.Refill(at, file, is_staged))
        else:
            steps.append(BUILDERS[kind](d))
    return tuple(steps)


def _merged(d: Draw) -> tuple[Node, int]:
    """Return a directory and a merge into it, which has brought the file `brought`."""
    node = d.node(is_directory)
    copy = _changed_copy(d, node)
    d.do(c.Publish(copy.handle, b"new", c.PublishMode.REPLACE, 0o666, 3, 0, inline(b"new")))
    step = merges.Bring(copy.handle, b"new", node.handle, b"brought")
    op = c.Merge(d.snapshot_of(node), d.snapshot_of(copy), (), (step,), DAY_NS)
    return node, d.do(op).merge


def _merge(d: Draw) -> c.Merge:
    if d.chance(5):
        node, merge = _merged(d)
        return c.Merge(d.snapshot_of(node), "", (), (), DAY_NS, undoes=merge)
    target, other = _pair(d)
    seen, source = d.snapshot_of(target), d.snapshot_of(other)
    if d.chance(4):
        replacement = d.snapshot_of(_changed_copy(d, target, seen))
        return c.Merge(seen, source, (), (), DAY_NS, replacement=replacement)
    node = d.node() if d.strays() else target
    check = merges.Check(node.view, node.inode, d.one((1, 2, 4)), d.one((b"", *NAMES[:3])))
    return c.Merge(seen, source, (check,), _steps(d, target, source), DAY_NS)


def _merge_steps(d: Draw) -> c.MergeSteps:
    d.is_reading = True
    source = d.snapshot()[0]
    d.is_reading = False
    return c.MergeSteps(source, _steps(d, d.node(is_directory), source))


def _delegated(d: Draw) -> tuple[Node, int, int]:
    """Return the root of a view, the token of its write delegation, and a free inode number."""
    node = d.node(is_view)
    if d.is_hostile and d.chance(4):
        return node, d.number(), d.number()
    granted = d.do(c.DelegateWrites(node.handle, 8))
    return node, granted.token, granted.first_inode


def _replay(d: Draw) -> c.Replay:
    root, token, inode = _delegated(d)
    tree = d.survey.walk(root.view, root.inode)
    node = d.node() if d.strays() else d.one(tree)
    directory = d.one(list(filter(is_directory, tree))).handle
    owner, group = d.one(((UID, 0), (OTHER_UID, UID), (0, UID))) if d.strays() else (UID, UID)
    new, name = c.NewInode(inode, owner, group, 1, 1), d.name()
    choices = [
        c.Step(1, c.Create(directory, name, 0o2666), new),
        c.Step(1, c.Mkdir(directory, name, 0o777), new),
        c.Step(1, c.Symlink(directory, name, b".."), new),
        c.Step(1, c.Link(node.handle, directory, name)),
        c.Step(1, replace(_set_attr(d), target=node.handle)),
        c.Step(1, c.Publish(node.handle, b"", c.PublishMode.REPLACE, 0, 4, 0, inline(b"mine"))),
    ]
    if node.parent is not None and has_name(node):
        old = node.parent.handle, node.path[-1]
        ops = c.Unlink(*old), c.Rmdir(*old), c.Rename(*old, directory, name)
        choices += [c.Step(1, op) for op in ops]
    return c.Replay(root.handle, token, 1, (d.one(choices),))


def _return_writes(d: Draw) -> c.ReturnWrites:
    if d.strays():
        return c.ReturnWrites(d.address(is_view), 0, lost=True)
    root, token, _ = _delegated(d)
    return c.ReturnWrites(root.handle, token)


def _open_session(d: Draw) -> c.OpenSession:
    nonce = d.one(("neighbour", "operator")) if d.strays() else d.label()
    return c.OpenSession(nonce.encode().ljust(16), d.one((SESSION_NS, 10 * SESSION_NS)))


def _expire_session(d: Draw) -> c.ExpireSession:
    return c.ExpireSession(d.some_session())


def _unpin(d: Draw) -> c.UnpinView:
    if d.strays():
        return c.UnpinView(*d.one(d.survey.pins()), below=d.chance(2))
    below = d.chance(2)
    pinned = d.do(c.PinView(d.view(), below))
    return c.UnpinView(pinned.view, pinned.version, pinned.pin, below)


def _set_lock(d: Draw) -> locks.SetLock:
    at = d.address(is_file, is_source=True)
    return locks.SetLock(at, d.one((0, 1)), d.one((1, 2)), d.chance(2), wait=d.chance(2))


def _lock_wait(d: Draw) -> locks.LockWait:
    node = d.node(is_file)
    if d.is_hostile:
        return locks.LockWait(node.view, node.inode, 1, d.number())
    d.do(locks.SetLock(node.handle, 0, 1, write=True, wait=True))
    ticket = d.do(locks.SetLock(node.handle, 0, 2, write=True, wait=True)).ticket
    return locks.LockWait(node.view, node.inode, 2, ticket)


def _return_lock(d: Draw) -> locks.ReturnLock:
    node = d.node(is_file)
    if not d.is_hostile:
        d.do(locks.CacheLock(node.handle, 1, write=False))
    return locks.ReturnLock(node.view, node.inode, 1, (locks.HeldRange(2, d.chance(4)),))


def _reclaim_locks(d: Draw) -> locks.ReclaimLocks:
    node = d.node(is_file)
    if not d.is_hostile:
        d.do(locks.SetLock(node.handle, 0, 1, write=False))
    return locks.ReclaimLocks(node.handle, d.some_session(), (locks.HeldRange(1, write=False),))


def _cancel_lock(d: Draw) -> locks.CancelLock:
    wait = _lock_wait(d)
    return locks.CancelLock(wait.view, wait.inode, 0, wait.ticket)


def predicate(d: Draw) -> Any:
    """Return a predicate that holds for root, or would hold if its inode were absent."""
    node = d.node(is_source=True)
    attr, at = d.world.twins.ask(r.GetAttr(node.handle)).attr, d.at(node)
    holding = (
        c.Exists(at),
        c.VersionIs(at, attr.version),
        c.GenerationIs(at, attr.generation),
        c.LeadsTo(at, attr.view, attr.inode),
    )
    return d.one((*holding, c.Absent(at)) if d.is_hostile else holding)


def lease(d: Draw) -> Lease:
    """Return a lease of a body that a file has or had."""
    tree, version = d.state() if d.strays() else ([d.node(is_file, is_source=True)], 0)
    node = d.one(list(filter(is_file, tree)))
    body = d.world.twins.ask(r.GetAttr(node.handle, version)).attr.body
    if d.strays():  # a clone inherits the numbers
        same = [one for area in Area for one in d.survey.nodes(area) if one.inode == node.inode]
        node = d.one(same or [node])
    return Lease(node.view, node.inode, body, version or d.world.twins.full.machine.version)


def _at_version(kind: Any, wanted: Any, *more: Any) -> Builder:
    """Return a builder for a read that takes an address first, and a version."""

    def build(d: Draw) -> Any:
        at, version = d.source(wanted)
        return kind(at, *more, at_version=version)

    return build


def _lookup(d: Draw) -> r.Lookup:
    at, version = d.source(is_directory)
    name = d.one(NAMES)
    if d.chance(2):
        (at, name), version = d.entry(d.node(has_name)), 0
    other = d.address(is_directory) if d.chance(3) else None
    return r.Lookup(at, name, version, d.one((0, 4096)), other)


def _read_dir(d: Draw) -> r.ReadDir:
    at, version = d.source(is_directory)
    return r.ReadDir(at, d.one((b"", b"", b"me")), d.one((1, 1024)), d.chance(2), version)


def _body_map(d: Draw) -> r.BodyMap:
    leases = [
        (session, one)
        for session in d.survey.all_sessions()
        for one in getattr(d.world.twins.full.machine.marks_of(session), "leases", ())
        if d.is_hostile or session == d.session
    ]
    if leases and d.chance(2):
        session, one = d.one(leases)
        return r.BodyMap(At(one.view, one.inode), 0, 99, 0, session, one.body, one.version)
    at, version = d.source(is_file)
    return r.BodyMap(at, 0, 99, version, d.one((0, d.some_session())))


def _body_maps(d: Draw) -> r.BodyMaps:
    if d.chance(2):
        return r.BodyMaps((d.address(is_file), d.address(is_file)))
    tree, version = d.state()
    return r.BodyMaps((d.within(tree, is_file), d.within(tree, is_file)), version)


def _sides(d: Draw) -> tuple[At, int, At, int]:
    """Return two states of one directory."""
    tree, version = d.state()
    node = tree[0] if d.chance(2) else d.one(list(filter(is_directory, tree)))
    now = [one for area in Area for one in d.survey.nodes(area) if one.inode == node.inode]
    other, later = (d.one(now or [node]).handle, 0) if d.is_hostile else (node.handle, 0)
    if d.chance(2):
        versions = [version for view, version, _ in d.survey.pins() if view == other.view]
        later = d.one(versions) if d.is_hostile else version
    if d.chance(2):
        return other, later, node.handle, version
    return node.handle, version, other, later


def _diff(d: Draw) -> diffs.Diff:
    at, version, to, to_version = _sides(d)
    return diffs.Diff(at, to, version, to_version)


def _find_changes(d: Draw) -> merges.FindChanges:
    if d.chance(2):
        return merges.FindChanges(*_sides(d))
    node = d.node(is_directory)
    names = d.snapshot_of(node), d.snapshot_of(_changed_copy(d, node))
    old, new = (d.survey.snapshots()[name] for name in names)
    at, to = At(old.view, old.inode), At(new.view, new.inode)
    return merges.FindChanges(at, old.version, to, new.version)


def _compare_files(d: Draw) -> merges.CompareFiles:
    sides = []
    for tree, version in (d.state(), d.state()):
        sides += d.within(tree, is_file), version
    return merges.CompareFiles(*sides)


def _nodes(d: Draw) -> tuple[At, int, int]:
    """Return a pinned directory, its version, and an inode to ask for."""
    tree, version = d.state()
    inode = d.one(list(d.survey.ever))[1] if d.strays() else d.one(tree).inode
    return tree[0].handle if d.chance(2) else d.within(tree, is_directory), version, inode


def _read_nodes(d: Draw) -> merges.ReadNodes:
    at, version, inode = _nodes(d)
    return merges.ReadNodes(at, version, ((inode, d.one((b"", b"", b"f", b"s"))),))


def _get_sides(d: Draw) -> merges.GetSides:
    if d.chance(4):
        node, merge = _merged(d)
        return merges.GetSides(d.snapshot_of(node), undoes=merge)
    seen, source = map(d.snapshot_of, _pair(d))
    return merges.GetSides(seen, source, d.snapshot()[0] if d.chance(3) else "")


def _compare(d: Draw) -> v.Compare:
    node = d.node(is_directory)
    return v.Compare(d.snapshot_of(node), d.snapshot_of(node))


def _find_merge(d: Draw) -> logs.FindMerge:
    if d.is_hostile or d.chance(2):
        return logs.FindMerge(d.address(is_file))
    return logs.FindMerge(replace(_merged(d)[0].handle, path=(b"brought",)))


def cursor(d: Draw) -> int:
    machine = d.world.twins.full.machine
    return d.one((machine.counters.shard << 45, machine.version - 30))


def _find_scopes(d: Draw) -> tokens.FindScopes:
    if not d.strays():
        return tokens.FindScopes(tuple(d.world.paths))
    numbers = [record.scope for _, record in d.world.twins.full.machine.views() if record.scope]
    others = [Scope(ScopeKind.WRITE, number) for number in numbers]
    others += [Scope(ScopeKind.SNAPSHOT, one.snapshot) for one in d.survey.snapshots().values()]
    return tokens.FindScopes(tuple(others))


def _moment(d: Draw) -> int:
    """Let the cluster record a moment, and return any."""
    d.world.twins.do(moments.SetHistory(is_on=True))
    d.world.twins.do(moments.RecordMoment())
    return d.one(d.world.twins.full.machine.history.kept).version


def _list_moments(d: Draw) -> moments.ListMoments:
    return moments.ListMoments(d.address(d.one((is_file, is_directory))), _moment(d) - 1)


def _hold_moment(d: Draw) -> moments.HoldMoment:
    return moments.HoldMoment(d.address(is_directory), _moment(d))


ALLOWED: dict[type, Builder] = {
    c.Mkdir: lambda d: c.Mkdir(*d.free(), 0o777),
    c.Create: lambda d: c.Create(*d.free(), d.one((0o666, 0o666, 0))),
    c.BulkCreate: lambda d: c.BulkCreate(d.address(is_directory), (d.name(), d.name()), 0o666),
    c.Mknod: lambda d: c.Mknod(*d.free(), d.one((0o10666, 0o60666))),
    c.Symlink: lambda d: c.Symlink(*d.free(), d.one((b"../../s", b"..", _path(d.node())))),
    c.Link: _link,
    c.Unlink: lambda d: c.Unlink(*d.entry(d.named(lambda one: not one.is_directory))),
    c.Rmdir: lambda d: c.Rmdir(*_directory_entry(d)),
    c.Rename: _rename,
    c.SetAttr: _set_attr,
    c.SetXattr: lambda d: c.SetXattr(d.address(), b"user.a", b"mine"),
    c.RemoveXattr: lambda d: c.RemoveXattr(d.address(is_file), b"user.a"),
    c.Publish: _publish,
    c.Pack: lambda d: c.Pack(_upload(d), 8, bytes(8)),
    c.PublishPacked: _packed,
    MoveClosed: _move_closed,
    Prune: lambda d: Prune(d.address(is_directory), d.one((0, 1, 2)), deletes_marker=True),
    c.SetEtag: lambda d: c.SetEtag(d.address(is_file), "e"),
    c.ClearRange: lambda d: c.ClearRange(d.address(is_file), 1, 2),
    c.StageSwap: _stage_swap,
    c.RemoveTree: lambda d: c.RemoveTree(*_directory_entry(d)),
    copies.Copy: _copy,
    copies.CopyRange: _copy_range,
    trash.Trash: lambda d: trash.Trash(*d.entry(d.named())),
    trash.RestoreTrash: _restore,
    trash.EmptyTrash: lambda d: trash.EmptyTrash((_trashed(d),)),
    c.Atomic: _atomic,
    c.StageBegin: _stage_begin,
    c.StageDrop: lambda d: c.StageDrop(*_stage(d, d.view())),
    c.OpenSession: _open_session,
    c.ExpireSession: _expire_session,
    c.LeaseUploads: lambda _: c.LeaseUploads(2),
    c.PinView: lambda d: c.PinView(0 if d.chance(3) else d.view(), d.chance(2)),
    c.UnpinView: _unpin,
    v.SnapshotCreate: _snapshot,
    v.SnapshotRenew: lambda d: v.SnapshotRenew(_snapshot_name(d), d.one((0, DAY_NS))),
    v.SnapshotDelete: lambda d: v.SnapshotDelete(_snapshot_name(d)),
    v.Clone: _clone,
    v.CloneFirst: _move,
    v.WorkspaceCreate: lambda d: v.WorkspaceCreate(*d.free(), 0o777),
    v.WorkspaceConvert: lambda d: v.WorkspaceConvert(*d.entry(_replaceable(d))),
    v.Rollback: _rollback,
    v.Accept: _accept,
    locks.SetLock: _set_lock,
    locks.Unlock: lambda d: locks.Unlock(*d.node(is_file)[:2], 0, 1),
    locks.CancelLock: _cancel_lock,
    locks.CacheLock: lambda d: locks.CacheLock(d.address(is_file, is_source=True), 1, d.chance(2)),
    locks.ReturnLock: _return_lock,
    locks.ReclaimLocks: _reclaim_locks,
    delegations.Delegate: lambda d: delegations.Delegate(*d.node(is_directory)[:2], 77),
    c.DelegateWrites: lambda d: c.DelegateWrites(d.address(is_view), 8, d.chance(2)),
    c.Replay: _replay,
    c.ReturnWrites: _return_writes,
    runs.BeginWork: lambda d: runs.BeginWork(_worked_in(d), b"make", d.chance(4)),
    AfterCopy: lambda _: AfterCopy(1, 1, 1),
    runs.EndWork: lambda d: runs.EndWork(_worked_in(d), 1),
    runs.GetWork: lambda d: runs.GetWork(d.address(is_view)),
    c.Merge: _merge,
    c.MergeSteps: _merge_steps,
    r.GetAttr: _at_version(r.GetAttr, anything),
    r.Lookup: _lookup,
    r.ReadLink: _at_version(r.ReadLink, is_link),
    r.ReadDir: _read_dir,
    r.ScanDir: _at_version(r.ScanDir, is_directory),
    r.BodyMap: _body_map,
    r.BodyMaps: _body_maps,
    r.GetGenerations: lambda d: r.GetGenerations((d.address(is_file), d.address(is_file))),
    r.GetXattr: _at_version(r.GetXattr, is_file, b"user.a"),
    r.ListXattr: _at_version(r.ListXattr, anything),
    r.StatFs: lambda _: r.StatFs(),
    r.GetUsage: _at_version(r.GetUsage, is_directory),
    r.ReadEvents: lambda d: r.ReadEvents(cursor(d), 1024),
    r.ReadEventsBelow: lambda d: r.ReadEventsBelow(d.address(is_directory), cursor(d), 1024),
    r.GetSession: lambda d: r.GetSession(d.some_session()),
    r.Access: lambda d: replace(_at_version(r.Access, anything, 0)(d), mask=d.one((1, 2, 4, 4))),
    r.GetVolume: lambda _: r.GetVolume(),
    v.GetSnapshot: lambda d: v.GetSnapshot(d.snapshot()[0]),
    v.ListSnapshots: lambda d: v.ListSnapshots(limit=d.one((1, 256))),
    v.Compare: _compare,
    FindImported: lambda d: FindImported((both := _compare(d)).since, both.until),
    ListDamaged: lambda _: ListDamaged(),
    v.ListViews: lambda _: v.ListViews(),
    copies.GetQuota: lambda d: copies.GetQuota(d.address(is_directory)),
    schedules.ListSchedules: lambda _: schedules.ListSchedules(),
    trash.ListTrash: lambda _: trash.ListTrash(restorable=True),
    diffs.Diff: _diff,
    diffs.History: lambda d: diffs.History(d.address(is_file)),
    locks.TestLock: lambda d: locks.TestLock(
        d.address(is_file), d.some_session(), 0, 9, write=True
    ),
    locks.WaitLocks: lambda d: locks.WaitLocks(d.some_session(), (_lock_wait(d),)),
    shards.Route: lambda d: shards.Route(d.address(is_directory)),
    shards.ListPlaced: lambda _: shards.ListPlaced(),
    delegations.GetDelegation: lambda d: delegations.GetDelegation(d.address(is_directory), 77),
    ListLocks: lambda d: ListLocks(d.address(is_directory)),
    GetWriteBack: lambda d: GetWriteBack(d.address(is_directory)),
    merges.GetSides: _get_sides,
    merges.CompareFiles: _compare_files,
    merges.FindChanges: _find_changes,
    merges.ReadNodes: _read_nodes,
    merges.ListNodes: lambda d: merges.ListNodes(*_nodes(d)),
    logs.ReadLog: lambda d: logs.ReadLog(d.address(is_view if d.chance(2) else is_directory)),
    logs.FindMerge: _find_merge,
    tokens.FindScopes: _find_scopes,
    moments.ListMoments: _list_moments,
    moments.HoldMoment: _hold_moment,
    moments.ReleaseMoment: lambda d: moments.ReleaseMoment(d.number()),
    moments.GetHistorySetting: lambda _: moments.GetHistorySetting(),
}
"""The kinds that succeed for a token in its scopes."""

REFUSED: dict[type, Builder] = {
    copies.SetQuota: lambda d: copies.SetQuota(d.address(is_directory), 0, 0),
    schedules.SetSchedule: lambda _: schedules.SetSchedule(At(), b"/", (1, 0, 0, 0)),
    schedules.RemoveSchedule: lambda _: schedules.RemoveSchedule(1),
    schedules.RunSchedule: lambda _: schedules.RunSchedule(1),
    trash.KeepTrash: lambda _: trash.KeepTrash(0),
    c.CreateBackup: lambda d: c.CreateBackup(d.label(), 1, DAY_NS, "bucket", "cluster"),
    c.FinishBackup: lambda d: c.FinishBackup(d.number(), 1, b""),
    c.EndBackup: lambda d: c.EndBackup(d.number(), release=True),
    c.AdoptVolume: lambda _: c.AdoptVolume(),
    shards.AddShard: lambda _: shards.AddShard(2, (_MEMBER,)),
    shards.RemoveShard: lambda _: shards.RemoveShard(1),
    shards.JoinShard: lambda _: shards.JoinShard(1, _MEMBER),
    shards.LeaveShard: lambda _: shards.LeaveShard(1, 2),
    shards.EndShard: lambda _: shards.EndShard(1),
    shards.Place: lambda d: shards.Place(*d.free(), 0o777, 1),
    shards.Displace: lambda d: shards.Displace(d.view()),
    shards.MakeTree: lambda _: shards.MakeTree(10, 0o777, UID, UID),
    shards.EndTree: lambda _: shards.EndTree(8),
    c.InitVolume: lambda _: c.InitVolume(Volume("1" * 32, "memory"), 2),
    c.SessionMarks: lambda d: c.SessionMarks((Marks(d.some_session(), 99, 0, 1, (lease(d),)),)),
    c.Reap: lambda _: c.Reap(100),
    c.Collected: lambda _: c.Collected(((1, 0),)),
    c.Swept: lambda d: c.Swept(d.some_session(), 0),
    c.Checkpoint: lambda _: c.Checkpoint(1),
    c.TrimEvents: lambda d: c.TrimEvents(cursor(d), 100),
    c.RaiseFormat: lambda _: c.RaiseFormat(STATE_FORMAT),
    c.ReserveNames: lambda _: c.ReserveNames(),
    c.RestoreVolume: lambda _: c.RestoreVolume(2),
    v.ExpireSnapshots: lambda _: v.ExpireSnapshots(100),
    v.Flatten: lambda d: v.Flatten(d.view(), 100),
    trash.ExpireTrash: lambda _: trash.ExpireTrash(100),
    delegations.EndRecalls: lambda _: delegations.EndRecalls(()),
    tokens.MakeScope: lambda d: tokens.MakeScope(d.address(is_view)),
    tokens.CreateToken: lambda d: tokens.CreateToken(
        d.label(), bytes(32), UID, UID, (), tuple(d.world.paths), 0
    ),
    BeginSecretChange: lambda _: BeginSecretChange(0, bytes(32), b"n" * 32),
    FinishSecretChange: lambda _: FinishSecretChange(1, b"n" * 32),
    EvictClient: lambda _: EvictClient("0" * 12),
    RevokeCertificate: lambda _: RevokeCertificate("laptop"),
    tokens.RevokeToken: lambda _: tokens.RevokeToken("agent"),
    tokens.ExtendToken: lambda _: tokens.ExtendToken("agent", 0),
    tokens.ContinueToken: lambda _: tokens.ContinueToken(bytes(32), bytes(32)),  # without a secret
    tokens.ForgetNamed: lambda d: tokens.ForgetNamed(d.some_session(), 99),
    tokens.ListNamed: lambda d: tokens.ListNamed(d.some_session(), 0, 99),
    Import: lambda d: Import(
        d.address(is_directory), 1, "", (ImportedFile("new", 4, 1, "etag", ""),), 0o666
    ),
    AddSource: lambda _: AddSource(_SOURCE),
    SetKmsKey: lambda _: SetKmsKey("key"),
    SetMountCaches: lambda _: SetMountCaches(is_on=True),
    moments.SetHistory: lambda _: moments.SetHistory(is_on=False),
    moments.RecordMoment: lambda _: moments.RecordMoment(),
    moments.GiveUpBodies: lambda _: moments.GiveUpBodies(()),
    moments.TrimMoments: lambda _: moments.TrimMoments(end_oldest=True),
    moments.ChangeHistory: lambda d: moments.ChangeHistory(d.address(is_view), 0),
    moments.ListRetained: lambda _: moments.ListRetained(),
    SetStreaming: lambda _: SetStreaming(is_on=False),
    RemoveSource: lambda _: RemoveSource(_SOURCE.place.number),
    SetKeep: lambda _: SetKeep(10**9),
    gc.ForgetPins: lambda _: gc.ForgetPins(()),
    gc.ListEndedPins: lambda _: gc.ListEndedPins(b"", Retention()),
    r.GetDrops: lambda _: r.GetDrops(0, 100, 0),
    r.ListSessions: lambda _: r.ListSessions(0, 100),
    r.GetPending: lambda _: r.GetPending(),
    r.ListBodies: lambda _: r.ListBodies(b"", 100),
    r.ListBackups: lambda _: r.ListBackups(),
    r.GetOrigin: lambda _: r.GetOrigin(),
    gc.GetPendingDrops: lambda _: gc.GetPendingDrops(),
    space.ListHolds: lambda _: space.ListHolds(),
    space.ListPins: lambda _: space.ListPins(),
    space.Repack: lambda d: space.Repack((d.some_session(), 1), ((0, 4),), 1, bytes(8), ()),
    MarkDamaged: lambda _: MarkDamaged((1,)),
    ListInline: lambda _: ListInline(0, 2**62),
    MoveInline: lambda _: MoveInline(1, (((0, 2, 1, 0), 0, 4),), 1, bytes(8)),
    gc.GetWaiting: lambda _: gc.GetWaiting(),
    gc.ListWaitingSessions: lambda _: gc.ListWaitingSessions(),
    tokens.GetTokens: lambda d: tokens.GetTokens((d.world.caller.token,)),
    GetAdminSecrets: lambda _: GetAdminSecrets(),
    ListRevoked: lambda _: ListRevoked(),
    tokens.ListTokens: lambda _: tokens.ListTokens(),
    ListSources: lambda _: ListSources(),
    FindForeign: lambda d: FindForeign(d.view()),
}
"""The kinds that never succeed for a token."""

BUILDERS = ALLOWED | REFUSED
