"""Who may read what at a moment (docs/reference/rules.md: Recent states).

Nobody has chosen to publish a moment. So each permission check must pass as it was then, and also
with the rights and the place that the inode has now, or had last. The first half is the ordinary
check on the old records. This module adds the second half, from the inode's *fate*.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.errors import NotSupported, PermissionDenied, VersionNotPinned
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
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Inode, View, born_of
from nokv.state.tree.permissions import STICKY, R, W, X, as_owner, may
from nokv.state.tree.token_cover import ANCESTOR, ROOT, Place, cover_of
from nokv.types.values import At, Caller

_NO_DIRECTORY: Final = 0
"""The parent of a trash, and of a removed tree."""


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


def _best(fates: Iterable[_Fate]) -> _Fate:
    """Return the fate that counts for a file with names in several directories.

    A name that still exists comes first, because an owner who has removed the open name and kept
    the closed one has closed the file. Among equal names one open way is enough, as in the present.
    """
    return max(fates, key=lambda fate: (fate.is_alive, fate.is_open, fate.may_replace))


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
        if self._cover is None:
            return True
        # A new token must not see what was removed before its owner decided to share the directory.
        return self._cover.may_write(view) and self._granted() < self.at_version

    def _granted(self) -> int:
        """Return a version of this shard at which the token existed.

        Other shards than 0 know only when the newest token for each scope was made.
        """
        assert self._cover is not None
        numbers = self._cover.views if self.number else (self._caller.token,)
        rows = (self.shard.get(Family.META, keys.granted(number)) for number in numbers)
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
        reads_contents = mask & R and is_regular(fate.inode)
        if not reads_contents:
            return True
        # An owner may have removed a secret from a readable file, so 'r' alone is not enough.
        return fate.inode.uid == self._caller.uid or fate.may_replace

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
        directories = self._above(place, inode)
        if not any(self._was_open(directory, is_own=is_own) for directory in directories):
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
            (place,) = self._above(place, inode)  # a directory has only one name
            if place is not None and place[1] == _NO_DIRECTORY:
                return False
        return is_own

    def _above(self, place: Place, inode: Inode) -> list[Place | None]:
        """Return the directories that had an inode; None if its view has moved since."""
        record = view_of(self, place[0])
        if place[1] == record.root:
            directory, _ = _entry_of(record)
            has_moved = record.arrived >= self.at_version
            return [None if has_moved else directory]
        return [(place[0], number) for number in _directories(self, place, inode)]

    def _then(self, place: Place) -> Inode | None:
        """Return an inode as it was; in a view without this moment, only an unchanged one."""
        if self.at_version in self.shard.moments(place[0]):
            return load_inode(self, *place)
        value = self._record(place)
        is_same = value is not None and born_of(value) <= self.at_version
        return load_inode(self.shard, *place) if is_same else None

    # ------------------------------------------------------------------ now

    def _passes(self, fate: _Fate, mask: int) -> bool:
        """Whether the last place and rights of an inode allow something, and those of its heir."""
        if not (fate.is_open and may(fate.inode, self._owner, mask)):
            return False
        if fate.inode.uid == self._caller.uid or fate.heir is None:
            return True
        # Editors save by replacing a file. So closing the new inode must close the old one too.
        _, heir = fate.heir
        return may(heir, self._owner, mask)

    def _fate(self, start: Place) -> _Fate | None:
        """Return the fate of an inode, or None if nothing is known of it.

        A fate follows from that of the directory. So walk up to a known one, and then down again.
        """
        way: list[tuple[Place, _Last]] = []
        place = start
        while place not in self._fates:
            self._fates[place] = None  # last places are from different times, and can form a cycle
            last = self._last(place)
            if last is None:
                break
            if self._is_top(place):
                self._fates[place] = self._fate_of_top(place, last)
                break
            way.append((place, last))
            place = last.directories[0]
        for place, last in reversed(way):
            parents = map(self._fate, last.directories)
            self._fates[place] = _best(self._below(parent, place, last) for parent in parents)
        return self._fates[start]

    def _fate_of_top(self, place: Place, last: _Last) -> _Fate:
        """Return the fate of the root or of a token's scope, which a rollback may replace."""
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
        is_alive = parent.is_alive and last.is_named
        may_replace, heir = parent.may_replace, None
        if parent.heir is not None:
            at, directory = parent.heir
            heir = (place, inode) if is_alive else self._namesake(at, last)
            # Anybody could create a directory under a removed one's name. That gives no rights.
            if directory.uid == parent.inode.uid:
                is_shared = not directory.mode & STICKY and may(directory, self._caller, W | X)
                may_replace = is_shared or directory.uid == uid
        return _Fate(is_alive, self._passes(parent, X), may_replace, inode, heir)

    def _namesake(self, directory: Place, last: _Last) -> tuple[Place, Inode] | None:
        """Return the present inode that has the name and the type of a removed one."""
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
        """Return the present or last state of an inode. The trash counts as removed."""
        view, ino = place
        record = self.view(view)
        if record is None:
            return None
        now = None if self._record(place) is None else load_inode(self.shard, *place)
        if ino == record.root:
            if (root := now or self._removed(place)) is None:
                return None
            directory, name = _entry_of(record)
            return _Last(root, [directory], name, is_named=not (record.dead or record.trashed_from))
        if now is not None:
            named = set(_directories(self.shard, place, now)) - {_NO_DIRECTORY, record.trash}
            if named:
                directories = [(view, number) for number in sorted(named)]
                return _Last(now, directories, now.name, is_named=True)
        if (removed := self._removed(place)) is None:
            return None
        # In the trash, an inode has its present rights, but the place from which it came.
        return _Last(now or removed, [(view, removed.parent)], removed.name, is_named=False)

    def _removed(self, place: Place) -> Inode | None:
        """Return an inode of the moment, with the later rights and place that its grave notes."""
        inode, grave = self._then(place), graves.load(self.shard, *place)
        if grave is None:
            return inode
        inode = inode or ANCESTOR  # a directory that was made and removed after the moment
        inode = replace(inode, mode=grave.mode, uid=grave.uid, gid=grave.gid, acls=grave.acls)
        if grave.place is None:
            return inode
        parent, name = grave.place
        return replace(inode, parent=parent, name=name)


def _entry_of(record: View) -> tuple[Place, bytes]:
    """Return the last directory and name of a view outside the trash."""
    view, directory, name = record.trashed_from or record.holder or (0, 0, b"")
    return (view, directory), name


def _directories(source: Source, place: Place, inode: Inode) -> list[int]:
    """Return the directories of a view that name an inode."""
    has_links = inode.nlink > 1 and not is_directory(inode)
    names = names_inside(source, *place) if has_links else []
    return [directory for directory, _ in names] or [inode.parent]


def need_still(source: Source, place: Place, mask: int) -> None:
    """At a moment, raise PermissionDenied unless the caller still has these permissions."""
    if type(source) is MomentSource:
        source.need(place, mask)


def need_contents(inode: Inode, at: At) -> None:
    """Raise NotSupported if the history has given up the body of an old inode.

    Clients of 0.5.0 know that error. They would take Stale for a removed file, and skip it.
    """
    if inode.is_given_up:
        message = "the history lists {}, but has given up its contents to stay within its budget"
        hint = "a later time may have them; a snapshot keeps large files for as long as you choose"
        raise NotSupported(message, printable_at(at), hint=hint)


def has_still(source: Source, place: Place, mask: int) -> int:
    """Return those of the permissions that `need_still` accepts."""
    if type(source) is not MomentSource:
        return mask
    return sum(bit for bit in (R, W, X) if mask & bit and source.allows(place, bit))
