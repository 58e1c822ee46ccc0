"""Who may read what at a moment (docs/reference/rules.md: Recent states).

Nobody has chosen to publish a moment. So each permission check must pass as it was then, and also
with the rights and the place that the inode has now, or had last.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from nokv.errors import PermissionDenied, VersionNotPinned
from nokv.state.context import (
    S_IFMT,
    enter,
    is_directory,
    is_regular,
    load_dentry,
    load_inode,
    names_inside,
    need_inode,
    view_of,
)
from nokv.state.store import graves, keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Shard, Source
from nokv.state.store.records import Inode, View, born_of
from nokv.state.tree.permissions import STICKY, R, W, X, as_owner, may
from nokv.state.tree.token_cover import ANCESTOR, ROOT, Place, cover_of
from nokv.types.values import Caller


class _Last(NamedTuple):
    """An inode as it is now, or as it was when it was removed."""

    inode: Inode
    directories: list[Place]
    name: bytes
    is_named: bool
    """Whether these directories still have it. They may be removed themselves."""


class _Fate(NamedTuple):
    """What has become of an inode, for one caller."""

    is_alive: bool
    is_open: bool
    """Whether the caller may search all directories above its last place."""
    may_replace: bool
    """Whether the caller may change its nearest surviving directory."""
    inode: Inode
    heir: tuple[Place, Inode] | None
    """The inode itself while it lives; later, the one of the same type that has its name."""


class MomentSource(PinnedSource):
    """A moment, with the additional checks for one caller."""

    def __init__(self, shard: Shard, caller: Caller, version: int) -> None:
        super().__init__(shard, version)
        self.tops = self._tops
        self._caller, self._owner = caller, as_owner(caller)
        self._cover = cover_of(shard, caller)
        self._fates: dict[Place, _Fate | None] = {}

    # ------------------------------------------------------------------ views

    def shows(self, view: int) -> bool:
        """Whether a view has this moment, and a token may read it there."""
        if self.at_version not in self.shard.moments(view):
            return False
        cover = self._cover
        return cover is None or (cover.may_write(view) and self._granted() < self.at_version)

    def _granted(self) -> int:
        """Return a version of this shard at which the token existed.

        Other shards than 0 know only when the newest token for each scope was made.
        """
        assert self._cover is not None
        numbers = self._cover.views if self.number else (self._caller.token,)
        rows = (self.shard.get(Family.META, keys.granted(one)) for one in numbers)
        return max(int.from_bytes(row or b"") for row in rows)

    def enter(self, number: int) -> None:
        """Raise VersionNotPinned unless `shows`."""
        if not self.shows(number):
            message = "the history of this directory does not have that time"
            raise VersionNotPinned(message, hint="list its times: nokv history PATH")

    def _tops(self, view: int) -> Iterator[int]:
        if self.shows(view):
            yield view_of(self, view).root

    def _is_top(self, place: Place) -> bool:
        """Whether the directories above do not count for the caller."""
        record = self.view(place[0])
        if self._cover is None or record is None:
            return place == ROOT
        return place[1] == record.root and record.scope in self._cover.views

    # ------------------------------------------------------------------ checks

    def allows(self, place: Place, mask: int) -> bool:
        """Whether permissions that the caller had for an inode are still valid."""
        if not self._caller.uid:
            return True
        fate = self._fate(place)
        if fate is None or not self._passes(fate, mask):
            return False
        is_contents = mask & R and is_regular(fate.inode)
        return not is_contents or fate.may_replace or fate.inode.uid == self._caller.uid

    def need(self, place: Place, mask: int) -> None:
        """Raise PermissionDenied unless `allows`."""
        if self.allows(place, mask):
            return
        fate = self._fate(place)
        message = "permission denied: this was closed to uid {} after that time"
        if fate is not None and self._passes(fate, mask):
            message = (
                "permission denied: to read earlier contents, uid {} must own the file, or have"
                " 'w' for its directory"
            )
        raise PermissionDenied(message, self._caller.uid)

    def need_way(self, place: Place, inode: Inode, *, as_stranger: bool = False) -> None:
        """Raise PermissionDenied unless the caller may search the directories that were above.

        `as_stranger`: owning the inode does not help, because the caller leaves it by `..`.
        """
        if not self._caller.uid or self._is_top(place):
            return
        is_own = inode.uid == self._caller.uid and not as_stranger
        if not any(self._was_open(one, is_own=is_own) for one in self._above(place, inode)):
            message = "permission denied: a directory above this is or was closed to uid {}"
            raise PermissionDenied(message, self._caller.uid)

    # ------------------------------------------------------------------ then

    def _was_open(self, place: Place | None, *, is_own: bool) -> bool:
        """Whether the caller may search a directory and its ancestors.

        If those above a workspace are no longer known, the caller must own something on the way.
        """
        while place is not None and (inode := self._then(place)) is not None:
            if not (may(inode, self._caller, X) and self.allows(place, X)):
                return False
            if self._is_top(place):
                return True
            is_own |= inode.uid == self._caller.uid
            (place,) = self._above(place, inode)
            if place is not None and not place[1]:  # a trash, or a removed tree
                return False
        return is_own

    def _above(self, place: Place, inode: Inode) -> list[Place | None]:
        """Return the directories that had an inode; None if its view has moved since."""
        record = view_of(self, place[0])
        if place[1] == record.root:
            return [_entry_of(record)[0] if record.arrived < self.at_version else None]
        return [(place[0], one) for one in _directories(self, place, inode)]

    def _then(self, place: Place) -> Inode | None:
        """Return an inode as it was; in a view without this moment, only an unchanged one."""
        if self.at_version in self.shard.moments(place[0]):
            return load_inode(self, *place)
        value = self._record(place)
        is_same = value is not None and born_of(value) <= self.at_version
        return load_inode(self.shard, *place) if is_same else None

    # ------------------------------------------------------------------ now

    def _passes(self, fate: _Fate, mask: int) -> bool:
        if not (fate.is_open and may(fate.inode, self._owner, mask)):
            return False
        is_own = fate.inode.uid == self._caller.uid
        return is_own or fate.heir is None or may(fate.heir[1], self._owner, mask)

    def _fate(self, start: Place) -> _Fate | None:
        """Return the fate of an inode, or None if nothing is known of it."""
        way: list[tuple[Place, _Last]] = []
        place = start
        while place not in self._fates:
            self._fates[place] = None
            last = self._last(place)
            if last is not None and self._is_top(place):
                self._fates[place] = self._fate_of_top(place, last)
            elif last is not None:
                way.append((place, last))
                place = last.directories[0]
        for place, last in reversed(way):
            fates = (self._below(self._fate(one), place, last) for one in last.directories)
            self._fates[place] = max(fates, key=lambda fate: fate[:3])
        return self._fates[start]

    def _fate_of_top(self, place: Place, last: _Last) -> _Fate:
        now = place
        if self._cover is not None:
            view = self._cover.views[view_of(self, place[0]).scope]
            now = view, view_of(self, view).root
        heir = now, need_inode(self.shard, *now)
        return _Fate(now == place, is_open=True, may_replace=False, inode=last.inode, heir=heir)

    def _below(self, parent: _Fate | None, place: Place, last: _Last) -> _Fate:
        """Return the fate of an inode in a directory. An unknown one is closed to other users."""
        inode, uid = last.inode, self._caller.uid
        if parent is None:
            is_own = inode.uid == uid
            return _Fate(is_alive=False, is_open=is_own, may_replace=False, inode=inode, heir=None)
        is_alive, may_replace, heir = parent.is_alive and last.is_named, parent.may_replace, None
        if parent.heir is not None:
            at, directory = parent.heir
            heir = (place, inode) if is_alive else self._namesake(at, last)
            if directory.uid == parent.inode.uid:
                is_shared = not directory.mode & STICKY and may(directory, self._caller, W | X)
                may_replace = is_shared or directory.uid == uid
        return _Fate(is_alive, self._passes(parent, X), may_replace, inode, heir)

    def _namesake(self, directory: Place, last: _Last) -> tuple[Place, Inode] | None:
        dentry = load_dentry(self.shard, *directory, last.name)
        if dentry is None or dentry.file_type << 12 != last.inode.mode & S_IFMT:
            return None
        place = enter(directory[0], dentry)
        return place, need_inode(self.shard, *place)

    def _record(self, place: Place) -> bytes | None:
        """Return an inode's current record. A dead view shows its origin's again when reaped."""
        record, key = self.view(place[0]), keys.inode(*place)
        if record is None or (record.dead and self.shard.own(Family.INODE, key) is None):
            return None
        return self.shard.get(Family.INODE, key)

    def _last(self, place: Place) -> _Last | None:
        view, ino = place
        record = self.view(view)
        if record is None:
            return None
        now = None if self._record(place) is None else load_inode(self.shard, *place)
        if now is not None and ino != record.root:
            named = set(_directories(self.shard, place, now)) - {0, record.trash}
            if named:
                return _Last(now, [(view, one) for one in sorted(named)], now.name, is_named=True)
        last, grave = self._then(place), graves.load(self.shard, *place)
        if grave is not None:
            last = last or ANCESTOR
            last = replace(last, mode=grave.mode, uid=grave.uid, gid=grave.gid, acls=grave.acls)
            if grave.place is not None:
                last = replace(last, parent=grave.place[0], name=grave.place[1])
        if ino == record.root and (root := now or last) is not None:
            directory, name = _entry_of(record)
            return _Last(root, [directory], name, not (record.dead or record.trashed_from))
        if last is None:
            return None
        return _Last(now or last, [(view, last.parent)], last.name, is_named=False)


def _entry_of(record: View) -> tuple[Place, bytes]:
    """Return the last directory and name of a view outside the trash."""
    view, directory, name = record.trashed_from or record.holder or (0, 0, b"")
    return (view, directory), name


def _directories(source: Source, place: Place, inode: Inode) -> list[int]:
    names = names_inside(source, *place) if inode.nlink > 1 and not is_directory(inode) else []
    return [directory for directory, _ in names] or [inode.parent]


def need_still(source: Source, place: Place, mask: int) -> None:
    """At a moment, raise PermissionDenied unless the caller still has these permissions."""
    if type(source) is MomentSource:
        source.need(place, mask)


def has_still(source: Source, place: Place, mask: int) -> int:
    """Return those of the permissions that `need_still` accepts."""
    if type(source) is not MomentSource:
        return mask
    return sum(one for one in (R, W, X) if mask & one and source.allows(place, one))
