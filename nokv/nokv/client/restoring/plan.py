"""Compare a tree with an earlier state by name, and list the steps that restore it.

A plan only reads. So a quota, or a part of the past that is out of reach, is known before anything
goes to the trash.
"""

from __future__ import annotations

import os
import stat
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from itertools import chain
from pathlib import PurePosixPath
from typing import Final, Literal, NamedTuple

from msgspec.structs import astuple

from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import attr_of, file_type, is_same
from nokv.client.files.same_bytes import has_same_bytes
from nokv.client.paths import at, child, decode_name
from nokv.client.readonly import SnapshotView
from nokv.client.reads import PAGE, ReadHandle
from nokv.client.restoring import newer_work
from nokv.client.restoring.equality import has_same_rights, xattrs_of
from nokv.client.restoring.listing import Kind, Listed, Listing, OnChange
from nokv.client.scratch import Spool
from nokv.client.trees.outcomes import UNDECIDED, Item, Report
from nokv.client.versions.diff import merge_listings
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    ConfigError,
    Forbidden,
    NokvError,
    NoSpace,
    NotADirectory,
    NotFound,
    NotSupported,
    ObjectStoreDenied,
    OutsideRoot,
    PermissionDenied,
    QuotaExceeded,
)
from nokv.progress import report_count
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.reads import PRESENT, BodyMap
from nokv.types.values import Attr

PARALLEL: Final = 32
"""Files that are compared at a time."""

Id = tuple[int, int]
"""(view, inode)."""

LinkKey = tuple[int, int, int | str]
"""An earlier inode, and where its names can be linked now."""

Verdict = Literal["equal", "attributes", "contents"]


class Step(NamedTuple):
    """A name with its earlier and its present inode. At least one of them exists."""

    source: str
    target: str
    was: Attr | None
    now: Attr | None
    is_workspace: bool = False

    @property
    def item(self) -> Item:
        """The name as reports show it."""
        attr = self.was or self.now
        assert attr is not None
        return Item(self.source, self.target, attr)

    @property
    def kind(self) -> Kind:
        """What happens to the name if it gets its earlier inode."""
        if self.was is None:
            return "removed"
        return "added" if self.now is None else "replaced"

    @property
    def parent(self) -> str:
        """The directory of the target."""
        return self.target.rpartition("/")[0] or "/"


def id_of(attr: Attr) -> Id:
    """Return what all names of an inode share."""
    return attr.view, attr.inode


def is_directory(attr: Attr | None) -> bool:
    """Return whether an inode exists and is a directory."""
    return attr is not None and stat.S_ISDIR(attr.mode)


def _steps() -> Spool[Step]:
    return Spool(
        lambda one: (*one[:2], one.was and astuple(one.was), one.now and astuple(one.now), one[4]),
        lambda row: Step(
            row[0], row[1], row[2] and Attr(*row[2]), row[3] and Attr(*row[3]), row[4]
        ),
    )


class Plan:
    """The steps of one restore. Memory grows only with directories and hard links."""

    def __init__(
        self,
        core: Core,
        options: Options,
        past: SnapshotView,
        report: Report,
        *,
        only_missing: bool,
    ) -> None:
        self._core, self._options, self._caller = core, options, options.caller or core.caller
        self._past, self._live = past, ReadHandle(core, options)
        self._report, self._only_missing = report, only_missing
        self.removals, self.shrinking = _steps(), _steps()
        """They make room, so they come first."""
        self.directories, self.files, self.links = _steps(), _steps(), _steps()
        """Names that get a new inode, or another name of a restored one. Parents come first."""
        self.adjustments = _steps()
        """Inodes that remain, and get their attributes back."""
        self.visited = _steps()
        """Directories that get their times back at the end."""
        self.places: dict[str, Id] = {}
        """The directories that exist."""
        self.linked: dict[LinkKey, Id] = {}
        """The present inode for each earlier one that had several names."""
        self.closed: set[Id] = set()
        """Inodes that cannot be read in the past. They also remain under a new name."""
        self._shared: defaultdict[LinkKey, list[tuple[Step, Verdict]]] = defaultdict(list)
        self._entries, self._bytes = Counter[str](), Counter[str]()
        """The growth below each directory."""
        self._views: dict[str, int | str] = {}
        """The view of each directory; in a workspace that is yet to be made, its path."""
        self._changed: set[str] = set()
        """With `only_missing`: the directories with new or changed files below them."""
        self._repositories: set[str] = set()
        """Those of git that exist."""
        self._incomplete: set[str] = set()
        """The nearest existing directories of files whose contents the history has given up."""
        self._count = 0

    def link_key(self, step: Step) -> LinkKey:
        """Return what the names share that get one inode. No hard link leaves its view."""
        return *id_of(step.item.attr), self._views.get(step.parent, "")

    def replacements(self) -> Iterator[Step]:
        """Yield the steps that add, replace or remove a name."""
        removals = (one for one in self.removals if id_of(one.item.attr) not in self.closed)
        return chain(removals, self.shrinking, self.directories, self.files, self.links)

    def add_place(self, directory: str, attr: Attr) -> None:
        """Take note of a directory that exists."""
        self.places[directory], self._views[directory] = id_of(attr), attr.view

    async def compare(self, tops: Sequence[Step]) -> None:
        """Plan some names and everything below them. A single name raises its own errors."""
        waiting = _steps()
        for top in tops:
            with self._reporting(top) if len(tops) > 1 else nullcontext():
                await (self._directory(top, waiting) if is_directory(top.was) else self._name(top))
        while waiting:
            with self._reporting(step := waiting.pop()):
                await self._directory(step, waiting)
        await self._join_links()
        if self._incomplete:
            self._spare_neighbours()

    def _spare_neighbours(self) -> None:
        """Move nothing to the trash beside a file that cannot return.

        The present names may be the only complete checkpoint.
        """
        message = "{} remains, because a file beside it cannot be restored"
        hint = "to restore it nevertheless, name its path"

        def harmless(steps: Spool[Step]) -> Spool[Step]:
            kept = _steps()
            for step in steps:
                if step.now is None or step.parent not in self._incomplete:
                    kept.append(step)
                elif step.was is not None:
                    error = NotSupported(message, step.target, hint=hint)
                    self._report.add(step.item, "failed", error, step.target)
            return kept

        self.removals, self.shrinking = harmless(self.removals), harmless(self.shrinking)
        self.directories = harmless(self.directories)
        self.files, self.links = harmless(self.files), harmless(self.links)

    async def spare_newer_work(self, named: Collection[str], on_change: OnChange) -> None:
        """Drop the additions that would damage a repository or a database, except named ones."""
        needed = {above for path in named for above in (path, *_parents(path))}

        async def harmless(steps: Spool[Step]) -> Spool[Step]:
            kept = _steps()
            for step in steps:
                if step.target in needed or not await self._is_harmful(step, named):
                    kept.append(step)
                else:
                    self._count_growth(step.target, -1, -_size(step.was))
                    on_change("skipped", step.target)
            return kept

        self.directories = await harmless(self.directories)
        self.files, self.links = await harmless(self.files), await harmless(self.links)

    async def _is_harmful(self, step: Step, named: Collection[str]) -> bool:
        if self._repositories:
            for above in _parents(step.target):
                if above in named:
                    break
                is_unsafe = above in self._changed or newer_work.is_lock(step.target)
                if is_unsafe and above in self._repositories:
                    return True
        if step.parent not in self.places or is_directory(step.was):
            return False
        return await newer_work.is_stale_journal(self._past, step.source, self._live, step.target)

    def mixed(self, tops: Sequence[Step]) -> tuple[Listed, ...]:
        """Return the names that `only_missing` adds to the trees that have changed otherwise."""
        listing, changed = Listing(), {top.target for top in tops} & self._changed
        for step in self.replacements() if changed else ():
            if not changed.isdisjoint(_parents(step.target)):
                listing("added", step.target)
        return listing.lines()

    async def check_quotas(self) -> None:
        """Raise QuotaExceeded if the result would not fit."""

        async def check(path: str) -> None:
            with suppress(Forbidden, NotADirectory, NotFound, OutsideRoot, PermissionDenied):
                quota = await ask(self._core, self._options, GetQuota(at(path)), QuotaReply)
                for unit, used, growth, limit in (
                    ("entries", quota.entries, self._entries[path], quota.entries_max),
                    ("bytes", quota.size_bytes, self._bytes[path], quota.size_bytes_max),
                ):
                    if growth > 0 and 0 < limit < used + growth:
                        message = f"{{}} would hold {used + growth} {unit}; its quota is {limit}"
                        hint = "nothing was changed: restore a part, or make room"
                        raise QuotaExceeded(message, path, hint=hint)

        new = {step.target for step in self.directories}
        await in_parallel([path for path in self._entries if path not in new], check, PARALLEL)

    async def add_directory(self, step: Step) -> None:
        """Plan a new, empty directory."""
        await self._grow(step)
        outer = self._views.get(step.parent, "")
        self._views[step.target] = step.target if step.is_workspace else outer
        self.directories.append(step)
        self.visited.append(step)

    @contextmanager
    def _reporting(self, step: Step) -> Iterator[None]:
        try:
            yield
        except (*UNDECIDED, NoSpace):
            raise
        except NokvError as error:
            if step.was is not None:
                self.closed.add(id_of(step.was))
            if isinstance(error, NotSupported):
                existing = (above for above in _parents(step.target) if above in self.places)
                self._incomplete.add(next(existing, step.parent))
            self._report.add(step.item, "failed", error, step.target)

    async def _directory(self, step: Step, waiting: Spool[Step]) -> None:
        source, target, was, now, _ = step
        assert was is not None
        await self._past.read_page(child(source, "."), limit=1)  # raises if it is closed
        is_kept = await self._is_kept(step)
        if now is not None and is_kept:
            self.add_place(target, now)
            if not self._only_missing:
                self.visited.append(step)
                if not await self._has_same_attributes(step, was, now):
                    self.adjustments.append(step)
        elif now is not None and self._only_missing:
            self._changed.update(_parents(target))
            raise NotADirectory("{} is no longer a directory", target, hint="move it away first")
        else:
            await self.add_directory(step)

        async def compare(one: Step) -> None:
            with self._reporting(one):
                await self._name(one)

        page: list[Step] = []
        git_names: set[str] = set()
        sides = _listing(self._past, source), _listing(self._live, target if is_kept else None)
        async for raw, old, new in merge_listings(*sides):
            name, is_workspace = decode_name(raw), old is not None and old.view != was.view
            below = Step(child(source, name), child(target, name), old, new, is_workspace)
            if name in newer_work.REPOSITORY_NAMES:
                git_names.add(name)
            (waiting if is_directory(old) else page).append(below)
            if len(page) == PAGE:
                await in_parallel(page, compare, PARALLEL)
                page = []
        await in_parallel(page, compare, PARALLEL)
        if is_kept and newer_work.is_repository(target, git_names):
            self._repositories.add(target)

    async def _is_kept(self, step: Step) -> bool:
        """Return whether the name has a directory that can be compared."""
        if step.now is None or not is_directory(step.now):
            return False
        if await self._live.access(step.target, os.R_OK | os.X_OK):
            return True
        if self._only_missing or step.now.uid != self._caller.uid:
            raise PermissionDenied("{}: permission denied", step.target)
        return False  # as after `chmod -R 644`

    async def _name(self, step: Step) -> None:
        """Plan a name that was no directory."""
        self._count += 1
        report_count("comparing files", self._count)
        was, now = step.was, step.now
        if self._only_missing and now is not None:
            if step.parent not in self._changed and newer_work.has_changed(was, now):
                self._changed.update(_parents(step.target))
            if was is None or was.nlink == 1:
                return
        if was is None:
            with suppress(NotFound):
                await self._grow(step)
                self.removals.append(step)
            return
        verdict = await self._judge(step, was, now)
        if was.nlink > 1 or (now is not None and now.nlink > 1 and verdict != "contents"):
            self._shared[self.link_key(step)].append((step, verdict))
        elif verdict == "contents":
            await self._replace(step)
        elif verdict == "attributes":
            self.adjustments.append(step)

    async def _judge(self, step: Step, was: Attr, now: Attr | None) -> Verdict:
        if now is not None and _is_untouched(was, now):
            return "equal"
        if stat.S_ISREG(was.mode):
            place, version = await self._past.locate(step.source)
            past = self._options._replace(at_version=version, snapshot=self._past.name)
            await ask(self._core, past, BodyMap(place, 0, 0, version), object)  # can it be read?
        if now is None or not await self._has_same_contents(step, was, now):
            return "contents"
        is_own = self._caller.uid in {0, now.uid}
        has_time = was.mtime_ns == now.mtime_ns or not is_own
        if has_time and await self._has_same_attributes(step, was, now):
            return "equal"
        # The other names of another file must not change.
        is_foreign_link = now.nlink > 1 and now.inode != was.inode
        is_taken_over = not is_own and now.uid != was.uid
        return "contents" if is_foreign_link or is_taken_over else "attributes"

    async def _has_same_contents(self, step: Step, was: Attr, now: Attr) -> bool:
        if file_type(was) != file_type(now):
            return False
        if stat.S_ISLNK(was.mode):
            return await self._past.readlink(step.source) == await self._live.readlink(step.target)
        if not stat.S_ISREG(was.mode):
            return was.rdev == now.rdev
        _, version = await self._past.locate(step.source)
        with suppress(ConfigError, ObjectStoreDenied):  # a restore needs no keys of the bucket
            return await has_same_bytes(self._core, self._options, was, now, (version, PRESENT))
        return False

    async def _has_same_attributes(self, step: Step, was: Attr, now: Attr) -> bool:
        return _is_untouched(was, now) or (
            has_same_rights(was, now, self._caller)
            and await xattrs_of(self._past, step.source, was)
            == await xattrs_of(self._live, step.target, now)
        )

    async def _join_links(self) -> None:
        """Give the names of each earlier inode one inode again, and no others of the tree."""
        usable = {"equal"} if self._only_missing else {"equal", "attributes"}
        fitting = [
            (key[1] != step.now.inode, key, id_of(step.now), verdict, step)
            for key, names in self._shared.items()
            for step, verdict in names
            if step.now is not None and verdict in usable
        ]
        taken: set[Id] = set()
        for _, key, present, verdict, step in sorted(fitting, key=lambda row: row[0]):
            if key not in self.linked and present not in taken:
                self.linked[key] = present
                taken.add(present)
                if verdict == "attributes":
                    self.adjustments.append(step)
        for key, names in self._shared.items():
            kept = self.linked.get(key)
            wrong = [
                step
                for step, _ in names
                if step.now is None or not (self._only_missing or id_of(step.now) == kept)
            ]
            for number, step in enumerate(wrong):
                with self._reporting(step):
                    await self._replace(step, is_link=bool(kept or number))

    async def _replace(self, step: Step, *, is_link: bool = False) -> None:
        shrinks = await self._grow(step) < 0
        (self.links if is_link else self.shrinking if shrinks else self.files).append(step)

    async def _grow(self, step: Step) -> int:
        """Count a step for the directories above it, and return its growth in bytes."""
        entries = (step.was is not None) - (step.now is not None)
        n_bytes = _size(step.was) - _size(step.now)
        if is_directory(step.now):
            with suppress(PermissionDenied):
                usage = await self._live.usage(step.target)
                entries, n_bytes = entries - usage.entries, n_bytes - usage.bytes
        self._count_growth(step.target, entries, n_bytes)
        return n_bytes

    def _count_growth(self, path: str, entries: int, n_bytes: int) -> None:
        for above in _parents(path):
            self._entries[above] += entries
            self._bytes[above] += n_bytes


def _parents(path: str) -> Iterator[str]:
    return map(str, PurePosixPath(path).parents)


def _is_untouched(was: Attr, now: Attr) -> bool:
    return is_same(was, now) and was.version == now.version


def _size(attr: Attr | None) -> int:
    return 0 if attr is None else attr.size


async def _listing(shown: ReadHandle, path: str | None) -> AsyncIterator[tuple[bytes, Attr]]:
    if path is not None:
        async for entry in shown.scandir(path):
            yield entry.name_bytes, attr_of(entry)
