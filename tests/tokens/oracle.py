"""The checks of what a token has read and changed. They use nothing of `nokv.state.scopes`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace
from tests.tokens.survey import Area, Survey
from tests.tokens.twins import ROOT, Store
from tests.tokens.world import MARK, SECRET_GID, UID, USER, Path, World, joined

from nokv.state.store import keys, records
from nokv.state.store.families import Family
from nokv.types import commands as c
from nokv.types.events import places
from nokv.types.limits import TOKEN_SESSION_TTL_NS_MAX
from nokv.types.locks import CacheLock, CancelLock, LockKind, ReturnLock, SetLock, Unlock
from nokv.types.merges import BASE_PREFIX, UNDO_PREFIX
from nokv.types.reads import Event, EventsReply
from nokv.types.views import Accept, Rollback
from nokv.types.watch import WatchEvent

_INODES = re.compile(r"\binode=(\d+)")

COUNTERS = {
    "StatFsReply": ("files", "bytes"),
    "SnapshotReply": ("clones", "backups", "alone_bytes", "last_bytes"),
}
"""The fields that may depend on what lies outside."""

_OF_VIEW = (Family.INODE, Family.DENTRY, Family.XATTR, Family.CHUNK, Family.BACKLINK)
_META_OF_VIEW = (keys.CLONED_PREFIX, keys.LOG_OF_PREFIX)
_FOLLOWING = (Family.HISTORY, Family.RECLAIM, Family.TOUCHED, Family.DROP, Family.REF)
_META_FOLLOWING = (
    *(keys.COUNTERS, keys.POSITION, keys.JOB_PREFIX, keys.LEASE_PREFIX, keys.MAKER_PREFIX),
    *(keys.TRACK_PREFIX, keys.TRACKED_PREFIX, keys.GRAFT_PREFIX, keys.KEPT_PREFIX),
    *(keys.PACK_PREFIX, keys.LIVE_PREFIX, keys.CHANGED_PREFIX, keys.SESSION_PIN_PREFIX),
    *(keys.MERGED_PREFIX, keys.ENDED_PIN_PREFIX, keys.AFTER_COPY_PREFIX),
    *(
        keys.GRAVE_PREFIX,
        keys.BURIED_PREFIX,
        keys.CLIENT_PREFIX,
        keys.LOST_LOCKS_PREFIX,
        keys.LATER_GRANTS_PREFIX,
    ),
    *(keys.LOGGED_PREFIX, keys.LOG_RECORD_PREFIX, keys.TRASH_OF_PREFIX, keys.SCOPE_PREFIX),
    *(keys.TOKEN_SESSION_PREFIX, keys.FLATTEN_PREFIX, keys.FLATTEN_TODO_PREFIX, keys.NAMED_PREFIX),
)
"""Indexes, counts and history, which change only with the rows that they follow."""


def check_answer(world: World, request: str, answer: Any) -> None:
    """Fail if an answer shows a secret."""
    if isinstance(answer, EventsReply):
        answer = replace(answer, events=tuple(_without_removed(world, answer.events)))
    elif isinstance(answer, list) and answer and isinstance(answer[0], WatchEvent):
        answer = list(_without_removed(world, answer))
    text = repr(answer)
    for mark in (MARK, str(SECRET_GID)):
        at = text.find(mark)
        assert at < 0, f"the answer has a secret: {text[max(0, at - 200) : at + 200]}"
    shown = {int(number) for number in _INODES.findall(text)} | set(getattr(answer, "inodes", ()))
    shown = (shown & world.secret_inodes) - {int(number) for number in _INODES.findall(request)}
    assert not shown, f"the answer names the secret inodes {shown}"


def _without_removed(world: World, events: Iterable[Event | WatchEvent]) -> Iterator[object]:
    """Leave out the events of a closed directory that is gone: the one above it decides."""
    for event in events:
        closed = [one for one in places(event.view, event.chain) if one[1] in world.guarded]
        if not closed or world.twins.full.machine.may_reach(ROOT, closed[0]):
            yield event


def differences(full: Any, bare: Any, where: str = "") -> Iterator[str]:
    """Yield where two answers differ, except in counters."""
    if where == "Result.message":  # the usage under an ancestor's quota is a counter too
        full, bare = (re.sub(r"this change needs \d+", "", one) for one in (full, bare))
    if full == bare:
        return
    if isinstance(full, msgspec.Struct) and type(full) is type(bare):
        name = type(full).__name__
        for field in full.__struct_fields__:
            if field not in COUNTERS.get(name, ()):
                yield from differences(
                    getattr(full, field), getattr(bare, field), f"{name}.{field}"
                )
    elif isinstance(full, tuple | list) and type(full) is type(bare):
        if len(full) == len(bare):
            for pair in zip(full, bare, strict=True):
                yield from differences(*pair, where)
        else:
            single = [one for one in (*full, *bare) if (one in full) != (one in bare)]
            yield f"{where}: only one has {single}"
    else:
        yield f"{where}: {full!r}, but without the secrets {bare!r}"


def owner_of(store: Store, session: int) -> int:
    """Return the token that has opened a session, or 0."""
    row = store.get(Family.SESSION, keys.session(session))
    return 0 if row is None else records.decode_session(row).token


@dataclass(frozen=True)
class Rights:
    """What a token may touch before an entry of the log."""

    written: frozenset[int]
    read: frozenset[int]
    """Views, with those in the trash of a scope, and those that a scope has replaced."""
    grafts: frozenset[tuple[int, int, bytes]]
    """(view, directory, name) of the write scopes."""
    placed: frozenset[int]
    """Entries of placed directories in write scopes."""
    paths: tuple[bytes, ...]
    """Of the write scopes, with a final slash."""
    next_view: int


def closed_directories(survey: Survey) -> set[tuple[Path, int]]:
    """Return other users' directories at the top of write scopes. A token cannot remove them."""
    tops = set(survey.paths.values())
    nodes = (one for one in survey.nodes(Area.WRITE) if one.is_directory and not one.is_view)
    found = ((one.path[:-1], one.inode) for one in nodes if one.inode in survey.world.guarded)
    return {(top, inode) for top, inode in found if top in tops}


def rights_of(survey: Survey) -> Rights:
    views = dict(survey.world.twins.full.machine.views())
    written = {node.view for node in survey.nodes(Area.WRITE)}
    written |= {view for view in survey.written_views if view in views and views[view].dead}
    read = {node.view for node in survey.nodes(Area.READ)}
    for view, record in sorted(views.items()) * 2:
        for found in (written, read):
            if record.holder is not None and record.holder[0] in found:
                found.add(view)
    placed = {view for view, record in views.items() if record.shard}
    roots = survey.roots(Area.WRITE)
    grafts = frozenset((*one.parent[:2], one.path[-1]) for one in roots if one.parent)
    paths = tuple(joined((*one.path, b"")) for one in roots)
    next_view = survey.world.twins.full.machine.counters.next_view
    written, read, placed = written - placed, written | read, written & placed
    return Rights(frozenset(written), frozenset(read), grafts, frozenset(placed), paths, next_view)


class Writes:
    """Checks each row that a token's entry has written. A kind of row without a rule fails."""

    def __init__(self, world: World, rights: Rights, op: c.Op) -> None:
        self.world, self.rights, self.op = world, rights, op
        self.store = world.twins.full.store
        self.token = world.caller.token

    def check(self) -> None:
        for (family, key), old in self.store.before.items():
            new = self.store.get(family, key)
            if new != old and not self._is_allowed(family, key, old, new):
                message = f"it has changed {family.name} {key!r} from {old!r} to {new!r}"
                raise AssertionError(message)

    def _operations(self) -> tuple[c.Op, ...]:
        return (self.op, *getattr(self.op, "ops", ()), *getattr(self.op, "steps", ()))

    def _writes(self, view: int) -> bool:
        return view in self.rights.written or view >= self.rights.next_view

    def _ends_stage(self, old: bytes | None) -> bool:
        """Whether a staged tree of the token ends. Its scope may be in the trash."""
        if old is None or not isinstance(self.op, c.ExpireSession | c.StageDrop):
            return False
        return self._is_own(records.decode_inode(records.body_of(old)).stage)

    def _is_allowed(self, family: Family, key: bytes, old: bytes | None, new: bytes | None) -> bool:
        view = int.from_bytes(key[:8], "big")
        if family in _OF_VIEW:
            if self._writes(view):
                return view >= self.rights.next_view or self._obeys_modes(family, key, new)
            if family == Family.INODE and self._ends_stage(old):
                return True
            if family == Family.INODE and view in self.rights.placed:  # its entry is renamed
                return any(isinstance(one, c.Rename) for one in self._operations())
            return self._replaces_scope(family, key, old, new)
        rule = {
            Family.META: self._meta,
            Family.VIEW: self._view,
            Family.USAGE: self._usage,
            Family.PIN: self._pin,
            Family.SESSION: self._session,
            Family.LOCK: self._lock,
            Family.EVENT: self._events,
        }.get(family)
        return family in _FOLLOWING if rule is None else rule(key, old, new)

    def _obeys_modes(self, family: Family, key: bytes, new: bytes | None) -> bool:
        if new is None or records.is_whiteout(new) or isinstance(self.op, c.Merge | c.MergeSteps):
            return True
        inode = keys.U64X2.unpack_from(key)[1]
        if family != Family.INODE:
            return inode not in self.world.guarded or family == Family.BACKLINK
        record = records.decode_inode(records.body_of(new))
        if inode in self.world.guarded:
            return record.uid != UID and not record.mode & 0o77 and record.size in (0, 9)
        made = [step.new.inode for step in getattr(self.op, "steps", ()) if step.new]
        if inode in made and record.gid not in (USER.gid, *USER.groups) and record.mode & 0o2000:
            return record.mode >> 12 == 4
        return inode not in made or record.uid == UID

    def _replaces_scope(
        self, family: Family, key: bytes, old: bytes | None, new: bytes | None
    ) -> bool:
        """A rollback of a scope writes its entry, and the times of the directory that has it."""
        if not isinstance(self.op, Rollback | Accept | c.Merge) or new is None:
            return False
        place = keys.U64X2.unpack_from(key)
        if family == Family.DENTRY:
            return (*place, key[16:]) in self.rights.grafts and not records.is_whiteout(new)
        if old is None:  # an inherited record
            return family == Family.INODE
        before, after = (records.decode_inode(records.body_of(one)) for one in (old, new))
        is_same = replace(before, mtime_ns=after.mtime_ns, ctime_ns=after.ctime_ns) == after
        return is_same and any(place == graft[:2] for graft in self.rights.grafts)

    def _view(self, key: bytes, old: bytes | None, new: bytes | None) -> bool:
        if self._writes(int.from_bytes(key, "big")):
            return True
        if old is None or new is None:
            return False
        before, after = records.decode_view(old), records.decode_view(new)
        if int.from_bytes(key, "big") in self.rights.placed:
            before = replace(before, holder=after.holder, arrived=after.arrived)
        if before.writer and after.writer:  # a snapshot waits for the holder
            before = replace(before, writer=replace(before.writer, wanted=after.writer.wanted))
        return replace(before, changed=after.changed) == after

    def _usage(self, key: bytes, old: bytes | None, new: bytes | None) -> bool:
        if self._writes(int.from_bytes(key[:8], "big")) or old is None:
            return True
        limits = [records.decode_usage(records.body_of(one or b"")) for one in (old, new)]
        return len({(one.entries_max, one.size_bytes_max) for one in limits}) == 1

    def _pin(self, key: bytes, old: bytes | None, new: bytes | None) -> bool:
        view = keys.pin_parts(key)[0]
        pin = records.decode_pin(old or new or b"")
        if pin.session:
            return self._is_own(pin.session) and (new is None or view in self.rights.read)
        return not pin.clone or self._writes(pin.clone)  # a snapshot's own row is checked

    def _is_own(self, session: int) -> bool:
        return owner_of(self.store, session) == self.token

    def _session(self, key: bytes, old: bytes | None, new: bytes | None) -> bool:
        if key.startswith(keys.NONCE_PREFIX):
            return self._is_own(int.from_bytes(old or new or b"", "big"))
        if key[8:] != keys.RECORD or new is None:
            return self._is_own(int.from_bytes(key[:8], "big"))
        after = records.decode_session(new)
        before = after if old is None else records.decode_session(old)
        if before.token != self.token:  # locks and staged trees end with their file or view
            return replace(before, locks=after.locks, stages=after.stages) == after
        return after.token == self.token and after.ttl_ns <= TOKEN_SESSION_TTL_NS_MAX

    def _lock(self, key: bytes, _old: bytes | None, _new: bytes | None) -> bool:
        if key.startswith(keys.LOCK_INDEX):
            return True
        view = keys.lock_parts(key)[0]
        if isinstance(self.op, CacheLock):
            return view in (self.rights.written if self.op.write else self.rights.read)
        if isinstance(self.op, SetLock):
            is_write = self.op.write and self.op.kind == LockKind.RECORD
            return view in (self.rights.written if is_write else self.rights.read)
        return view in self.rights.read or isinstance(
            self.op, Unlock | CancelLock | ReturnLock | c.ExpireSession
        )

    def _events(self, _key: bytes, _old: bytes | None, new: bytes | None) -> bool:
        return new is not None and {one.by for one in records.decode_events(new).events} == {
            "agent"
        }

    def _meta(self, key: bytes, old: bytes | None, new: bytes | None) -> bool:
        if key.startswith(keys.SNAPSHOT_PREFIX):
            return self._snapshot(key.removeprefix(keys.SNAPSHOT_PREFIX).decode(), old, new)
        if key.startswith((keys.READING_PREFIX, keys.LEASED_PREFIX)):
            return self._is_own(int.from_bytes(key[-8:], "big"))
        if key.startswith(keys.MOMENT_HOLD_PREFIX):
            return self._is_own(int.from_bytes(key[-16:-8], "big"))
        if key.startswith(keys.TOKEN_COUNT_PREFIX):
            return key == keys.token_count(self.token)
        if key.startswith(keys.DELEGATION_PREFIX):
            is_recall = new is not None and records.decode_delegation(new).recalled
            return bool(is_recall) or keys.delegation_parts(key)[0] in self.rights.read
        for prefix in _META_OF_VIEW:
            if key.startswith(prefix):
                view = int.from_bytes(key[len(prefix) :][:8], "big")
                moves_base = prefix == keys.CLONED_PREFIX and isinstance(self.op, c.Merge)
                return self._writes(view) or (moves_base and view in self.rights.read)
        return key.startswith(_META_FOLLOWING)

    def _followed(self, row: bytes) -> records.Snapshot:
        """Return a snapshot with the view that has its directory now."""
        snapshot = records.decode_snapshot(row)
        key = Family.META, keys.track(snapshot.track)
        track = self.store.get(*key) or self.store.before[key] or b""
        return replace(snapshot, view=records.decode_track(track).view)

    def _snapshot(self, name: str, old: bytes | None, new: bytes | None) -> bool:
        if old is not None:
            before = self._followed(old)
            is_users = before.maker == UID and self._writes(before.view)
            is_base = name.startswith(BASE_PREFIX) and isinstance(self.op, c.Merge)
            is_base = before.automatic and (
                before.view in self.rights.read if is_base else self._writes(before.view)
            )
            if not (before.token == self.token or is_users or is_base):
                return False
        if new is None:
            return True
        after = self._followed(new)
        if old is None and after.token != self.token:
            return False
        if old is None and name.startswith(f"run-{UID}-"):
            return False
        if self._writes(after.view):
            is_stated = old is None and not name.startswith((BASE_PREFIX, UNDO_PREFIX))
            paths = self.rights.paths if is_stated and self.world.far else (b"",)
            return (after.path + b"/").startswith(paths)
        is_read = after.view in self.rights.read or old is not None
        is_base = name.startswith(BASE_PREFIX)  # of a clone in a scope
        return is_read and (is_base or after.until_cluster_ns > 0)
