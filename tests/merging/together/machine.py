"""Root, two users and a token mix the features of the SDK. A tree in memory predicts each step."""

from __future__ import annotations

import asyncio
import functools
import shutil
import stat
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import pytest
from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from tests.merging.edits import edits
from tests.merging.machine import ORIGIN, SEEN, How
from tests.merging.together import editing
from tests.merging.together.editing import directories_in, files_in, free_path, paths_in, pick
from tests.merging.together.expected import (
    Import,
    Place,
    Saved,
    assert_equal,
    attribute,
    below,
    files,
    having,
    put,
    usage,
)
from tests.merging.together.merges import judge
from tests.merging.together.rights import GROUP, UIDS, RightsCopier, may_read, rights_of
from tests.merging.together.world import SCOPE, TOP, World
from tests.merging.trees import Tree, is_within, last, parent, shown
from tests.merging.watching import temporary_snapshots
from tests.stores import buckets, exports

from nokv.agent.index.folder import folder
from nokv.client.files.file_objects import AsyncReader
from nokv.client.files.locks import AsyncLock
from nokv.client.inner import Run, change, checked, uploading
from nokv.errors import (
    CrossesView,
    InvalidArgument,
    LockHeld,
    MergeConflict,
    NotFound,
    NotPermitted,
    PredicateFailed,
    QuotaExceeded,
    Stale,
)
from nokv.state.check import invariants
from nokv.testing.s3server import S3Server
from nokv.types.commands import DelegateWrites, NewInode, PublishMode, Replay, ReturnWrites, Step
from nokv.types.values import At
from nokv.types.views import Flatten

OTHER = "/w/clone1"
KEYS = ("a", "b", "d/a", "d/e/b")
LISTING = "user.nokv.import"

NUMBERS = st.integers(0, 11)
FLAGS = st.booleans()
USERS = st.sampled_from(["alice", "bob", "token", "root"])
EDITS = st.lists(st.tuples(USERS, edits(editing.KINDS)), min_size=1, max_size=3)
HOWS = st.sampled_from(
    [
        How(is_large=is_large, **{side: ("*",)})
        for is_large in (False, False, False, True)
        for side in ("theirs", "ours")
    ]
)
RARELY = st.sampled_from([False, False, False, True])
MERGES = {
    "user": USERS,
    "number": NUMBERS,
    "some": EDITS,
    "how": HOWS,
    "is_late": RARELY,
    "regrets": RARELY,
}


@dataclass
class Clone:
    path: str
    user: str
    base: Tree
    run: Run | None = None
    """Set for a private copy."""


class Done(NamedTuple):
    """A merge that can be undone."""

    id: int
    target: str
    before: Saved
    after: Tree
    clone: Clone
    base: Tree


class Trashed(NamedTuple):
    id: tuple[int, int]
    user: str
    path: str
    tree: Tree


class Handle(NamedTuple):
    place: Place
    reader: AsyncReader
    data: bytes


def step(when=lambda _: True, *, declare=rule, once: bool = False, **arguments):
    """Make a rule of a coroutine. All checks follow it.

    With `once`, it runs again only after the tree has changed, so that few steps are wasted.
    """

    def decorate(method):
        @functools.wraps(method)
        def run(self: Together, **values) -> None:
            self.is_sound = False
            self.runner.run(method(self, **values))
            self.runner.run(self.world.check())
            self.is_sound = True
            self.left_by[method] = self.world.tree
            SEEN["steps"] += 1

        def is_due(self: Together) -> bool:
            return bool(when(self)) and not (once and self.left_by.get(method) == self.world.tree)

        made = declare(**arguments)(run)
        return precondition(is_due)(made) if declare is rule else made

    return decorate


class Together(RuleBasedStateMachine):
    def __init__(self, server: S3Server) -> None:
        super().__init__()
        self.runner, self.world, self.server = asyncio.Runner(), World(), server
        self.is_sound = False
        self.left_by: dict[object, Tree] = {}
        """The tree after the last run of each rule."""
        self.clones: dict[str, Clone] = {}
        self.done: list[Done] = []
        self.snapshots: dict[str, tuple[str, str, Saved]] = {}
        """By name: maker, path and contents."""
        self.trashed: list[Trashed] = []
        self.handles: list[Handle] = []
        self.locks: dict[Place, AsyncLock] = {}
        self.objects: dict[str, bytes] = {}

    @step(declare=initialize, is_workspace=FLAGS, has_import=FLAGS)
    async def begin(self, is_workspace: bool, has_import: bool) -> None:
        shutil.rmtree(folder(), ignore_errors=True)  # each example has the same volume id
        await self.world.start(is_workspace=is_workspace)
        self.fs, self.expected = self.world.fs, self.world.expected
        self.clones[SCOPE] = Clone(SCOPE, "alice", below(self.world.tree, SCOPE))
        if has_import:
            await self._import("alice", f"{ORIGIN}/i")
        SEEN["examples"] += 1

    def teardown(self) -> None:
        with self.runner:
            self.runner.run(self._end())

    async def _end(self) -> None:
        async with self.world.stack:
            if self.is_sound:
                for user in ("bob", "token"):
                    await self.world.check_index(user)
                for path in self._imports():
                    await self._refresh(path, How(theirs=("*",)))
                await self._collect()
                while self.handles:
                    await self._close(self.handles.pop())
                assert not await temporary_snapshots(self.world.cluster, self.fs)
                await self.world.check_nothing_leaks()

    def _top(self, number: int) -> str:
        return pick([ORIGIN, *self.clones], number)

    def _able(self, user: str, *paths: str) -> str:
        return "root" if self.world.is_outside(user, *paths) else user

    # ------------------------------------------------------------ files

    @step(top=NUMBERS, some=EDITS)
    async def edit(self, top: int, some) -> None:
        for user, edit in some:
            await self._apply(user, self._top(top), edit)

    async def _edit(self, top: str, some) -> None:
        for user, edit in some:
            await self._apply(self._able(user, top), top, edit)

    async def _apply(self, user: str, top: str, edit) -> None:
        await editing.apply(self.world, user, top, edit)

    @step(user=USERS, top=NUMBERS, thing=NUMBERS)
    async def move_across(self, user: str, top: int, thing: int) -> None:
        if path := pick(paths_in(self.world, self._top(top))[1:], thing):
            place = free_path(self.world, self._top(top + 1), thing)
            await editing.move(self.world, user, path, place)

    @step(user=USERS, once=True)
    async def find(self, user: str) -> None:
        """Ask an index that is several steps behind."""
        await self.world.check_index(user)

    @step(top=st.sampled_from([ORIGIN, SCOPE, TOP]), room=st.sampled_from([0, 2, 5, 9]), once=True)
    async def toggle_quota(self, top: str, room: int) -> None:
        if self.world.quotas.pop(top, None):
            await self.fs.set_quota(top)
        else:
            entries, size = usage(self.world.tree, top)
            entries, size = self.world.quotas[top] = max(1, entries + room), size + 30 * room + 1
            await self.fs.set_quota(top, entries=entries, size_bytes=size)

    @step(user=USERS, top=NUMBERS, thing=NUMBERS)
    async def trash(self, user: str, top: int, thing: int) -> None:
        async def call(fs) -> None:
            entry = await fs.trash.put(path)
            self.trashed.append(Trashed((entry.view, entry.trash), user, path, below(tree, path)))

        tree = self.world.tree
        if path := pick(paths_in(self.world, self._top(top))[1:], thing):
            await self.world.attempt(user, [path], call, put(tree, path, {}))

    @step(lambda self: self.trashed, number=NUMBERS, top=NUMBERS)
    async def restore(self, number: int, top: int) -> None:
        entry, place = pick(self.trashed, number), free_path(self.world, self._top(top), number)
        part = {path: self.expected.inodes[thing[:2]] for path, thing in entry.tree.items()}
        user = self._able(entry.user, place)
        user = "root" if self.world.may_be_denied(user, part) else user
        part = self.expected.moved(part, entry.id[0], place, UIDS[user])
        tree = put(self.world.tree, place, part)
        if await self.world.attempt(
            user, [place], lambda fs: fs.trash.restore(entry.id, place), tree
        ):
            self.trashed.remove(entry)
            SEEN["restore"] += 1

    # ------------------------------------------------------------ handles and locks

    @step(top=NUMBERS, thing=NUMBERS, once=True)
    async def open_file(self, top: int, thing: int) -> None:
        if path := pick(files_in(self.world, self._top(top)), thing):
            found, reader = self.world.tree[path], await self.fs.open(path)
            self.world.stack.push_async_callback(reader.close)
            self.handles.append(Handle(found[:2], reader, found.data))

    @step(lambda self: self.handles, number=NUMBERS)
    async def close_file(self, number: int) -> None:
        await self._close(self.handles.pop(number % len(self.handles)))

    async def _close(self, handle: Handle) -> None:
        """Read the opened contents. Then write by inode number, as a mount does."""
        assert await handle.reader.read() == handle.data, "an open file has changed"
        await handle.reader.close()
        old, data = self.expected.inodes[handle.place], self.world.unique().strip()
        new = old._replace(data=data + old.data[len(data) :])
        predicted = self.expected.changed(new)
        with suppress(Stale):  # the listing shows whether a named file has missed the write
            async with uploading(self.fs.core, self.fs.core.options) as upload:
                await upload.upload(data, sha256=False)
                checked(await upload.publish(upload.op(At(*handle.place), b"", PublishMode.PATCH)))
            self.expected.inodes[handle.place] = new
        SEEN["old handle" if predicted == self.world.tree else "handle"] += 1
        await self.world.confirm(predicted)

    @step(top=NUMBERS, thing=NUMBERS, once=True)
    async def toggle_lock(self, top: int, thing: int) -> None:
        if path := pick(files_in(self.world, self._top(top)), thing):
            place, lock = self.world.tree[path][:2], self.fs.lock(path, timeout_s=0)
            if place in self.locks:
                with pytest.raises(LockHeld):
                    await lock.acquire()
                await self.locks.pop(place).release()
            else:
                await lock.acquire()
                self.locks[place] = lock

    # ------------------------------------------------------------ clones and merges

    @step(user=st.sampled_from(["bob", "alice"]), once=True)
    async def clone(self, user: str) -> None:
        if OTHER in self.clones:
            await self.fs.remove_tree(OTHER)
            await self.world.confirm(self._forget(OTHER))

        async def call(fs) -> None:
            await fs.clone(ORIGIN, OTHER, keep_base=True)
            await self.fs.set_quota(OTHER)

        tree = put(self.world.tree, OTHER, self.expected.copy(self.expected.save(ORIGIN)))
        if await self.world.attempt(user, [ORIGIN], call, tree):
            self.clones[OTHER] = Clone(OTHER, user, below(self.world.tree, OTHER))

    def _forget(self, path: str) -> Tree:
        """Return the tree without a clone that has ended."""
        if self.clones.pop(path).run:
            self.world.private.remove(path)
        self.done = [done for done in self.done if done.target != path]
        return put(self.world.tree, path, {})

    @step(**MERGES)
    async def merge_back(self, **arguments) -> None:
        await self._work_and_merge(is_update=False, **arguments)

    @step(**MERGES)
    async def update(self, **arguments) -> None:
        await self._work_and_merge(is_update=True, **arguments)

    async def _work_and_merge(
        self,
        *,
        is_update: bool,
        user: str,
        number: int,
        some,
        how: How,
        is_late: bool,
        regrets: bool,
    ) -> None:
        if is_late:
            await self._expire()
        clone = pick(self.clones.values(), number)
        source, target = (ORIGIN, clone.path) if is_update else (clone.path, ORIGIN)
        await self._edit(source, some)
        await self._merge(user, clone, source, target, how)
        if regrets and self.done:
            await self._undo(user, self.done.pop(), how)

    async def _merge(self, user: str, clone: Clone, source: str, target: str, how: How) -> None:
        theirs, before = self.expected.save(source), self.expected.save(target)
        user = self._able(user, source, target)
        if theirs.is_incomplete:
            with pytest.raises(NotPermitted):
                await self.fs.merge(source, target)
            SEEN["forced"] += 1

        def call(fs, **options):
            return fs.merge(source, target, force=theirs.is_incomplete, **options)

        is_own = target != ORIGIN and UIDS[user] == UIDS[clone.user]
        more = {"how": how, "locks": self.locks, "kind": "own update" if is_own else "merge"}
        result = await judge(self.world, user, call, clone.base, theirs, target, **more)
        if result and result.id:
            after = below(self.world.tree, target)
            self.done.append(Done(result.id, target, before, after, clone, clone.base))
            clone.base = theirs.tree

    @step(lambda self: self.done, user=USERS, is_older=FLAGS, how=HOWS)
    async def undo(self, user: str, is_older: bool, how: How) -> None:
        await self._undo(user, self.done.pop(0 if is_older else -1), how)

    async def _undo(self, user: str, done: Done, how: How) -> None:
        def call(fs, **options):
            return fs.undo_merge(done.target, done.id, **options)

        user, more = (
            self._able(user, done.target),
            {"how": how, "locks": self.locks, "kind": "undo"},
        )
        result = await judge(self.world, user, call, done.after, done.before, done.target, **more)
        if result and result.moved_base:
            done.clone.base = done.base

    @step(user=st.sampled_from(["alice", "token", "root"]), some=EDITS, goes_on=FLAGS)
    async def work_in_private(self, user: str, some, goes_on: bool) -> None:
        """Change the private copy of ORIGIN, and accept it unless the work goes on."""
        world = self.world
        if not world.private:
            user, self.copied = self._able(user, ORIGIN), self.expected.save(ORIGIN)
            run = await world.users[user].runs.start(ORIGIN, f"r{next(world.numbers)}")
            await self.fs.set_quota(run.copy)
            world.private.append(run.copy)
            await world.confirm(put(world.tree, run.copy, self.expected.copy(self.copied)))
            self.clones[run.copy] = Clone(run.copy, user, below(world.tree, run.copy), run)
        clone = self.clones[world.private[0]]
        await self._edit(clone.path, some)
        if not goes_on:
            await self._accept(clone)

    async def _accept(self, clone: Clone) -> None:
        world, name = self.world, clone.run.name
        theirs, before = self.expected.save(clone.path), self.expected.save(ORIGIN)
        if theirs.is_incomplete:
            with pytest.raises((NotPermitted, PredicateFailed)):
                await world.users[clone.user].runs.accept(name)

        async def call(fs) -> None:
            undo = await fs.runs.accept(name, force=theirs.is_incomplete)
            assert shown(before.tree) == shown(self.copied.tree), "an accept has lost changes"
            self.snapshots[undo] = clone.user, ORIGIN, before
            self._forget(clone.path)
            SEEN["accept"] += 1

        part = self.expected.copy(theirs)
        self.expected.note(part[""].view, is_incomplete=False)
        tree = put(self.expected.replaced(ORIGIN, part), clone.path, {})
        try:
            await world.attempt(clone.user, [ORIGIN], call, tree, replaces=ORIGIN)
        except PredicateFailed:
            assert before.tree != self.copied.tree, "the original has not changed"
            await world.users[clone.user].runs.discard(name)
            await world.confirm(self._forget(clone.path))

    @step(user=USERS, top=NUMBERS, thing=st.just(0) | NUMBERS, hold=FLAGS, once=True)
    async def snapshot(self, user: str, top: int, thing: int, hold: bool) -> None:
        path = pick(directories_in(self.world, self._top(top)), thing)
        name = f"{'held' if hold else 'leased'}-{next(self.world.numbers)}"

        async def call(fs) -> None:
            await fs.snapshots.create(path, name, hold=hold)
            self.snapshots[name] = user, path, self.expected.save(path)

        await self.world.attempt(user, [path], call, self.world.tree)

    @step(lambda self: self.snapshots, number=NUMBERS)
    async def rollback(self, number: int) -> None:
        name, (user, path, saved) = pick(self.snapshots.items(), number)

        async def call(fs) -> None:
            self.snapshots[await fs.rollback(path, name)] = user, path, self.expected.save(path)
            SEEN["rollback"] += 1

        if directories_in(self.world, path):
            tree = self.expected.replaced(path, self.expected.copy(saved), saved)
            await self.world.attempt(user, [path], call, tree, replaces=path)

    # ------------------------------------------------------------ write-back

    @step(
        user=st.sampled_from(["root", "token"]),
        number=NUMBERS,
        end=st.sampled_from(["dies", "dies", "returns", "clears"]),
    )
    async def write_back(self, user: str, number: int, end: str) -> None:
        """Send the commands of a write-back mount. If it dies, its second batch is lost."""
        world = self.world
        top = pick([one for one in world.tree if one != TOP and self.expected.is_view(one)], number)
        root, path = At(*world.tree[top][:2]), free_path(world, top, 0)
        if rights_of(world.tree[top]).default:  # a mount creates such files synchronously
            return
        way = {
            one: thing for one, thing in world.tree.items() if top.startswith(one) and one != TOP
        }
        user = "root" if world.may_be_denied(user, way) else self._able(user, top)
        note(f"    # {user}: write-back in {top}")
        async with world.connect(user) as fs:
            core, data = fs.core, world.unique()
            op = DelegateWrites(root, 2, clear=end == "clears")
            grant = (await change(core, core.options, op)).value

            async def send(_) -> None:
                new = NewInode(grant.first_inode, UIDS[user], GROUP, grant.time_ns, grant.time_ns)
                async with uploading(core, core.options) as upload:
                    await upload.upload(data)
                    op = upload.op(root, last(path).encode(), PublishMode.CREATE, file_mode=0o664)
                    batch = Replay(root, grant.token, 1, (Step(grant.time_ns, op, new),))
                    checked(await upload.publish(batch))

            tree = self.expected.made(path, UIDS[user], editing.FILE, data)
            await world.attempt(user, [path], send, tree)
            if end == "dies":
                async with uploading(core, core.options) as upload:
                    await upload.upload(world.unique(), inline=False)
                    upload.kept = True  # a dead client deletes nothing
                world.cluster.expire(await fs.session_id())
            else:
                await change(core, core.options, ReturnWrites(root, grant.token))
        if end != "returns":
            self.expected.note(root.view, is_incomplete=end == "dies")
        SEEN[f"write-back {end}"] += 1

    # ------------------------------------------------------------ buckets

    @functools.cached_property
    def source(self) -> buckets.Bucket:
        bucket = buckets.Bucket(self.server, versions=True)
        self.objects = {key: self.world.unique() for key in KEYS[::2]}
        bucket.change(self.objects)
        return bucket

    @functools.cached_property
    def target(self) -> exports.Bucket:
        return exports.Bucket(self.server)

    def _imports(self) -> list[str]:
        return [
            path
            for path, thing in self.world.tree.items()
            if self.expected.is_view(path)
            and (imported := self.expected.views[thing.view].imported)
            and attribute(thing, LISTING) == attribute(imported.base[""], LISTING)
        ]

    @step(user=st.sampled_from(["alice", "bob", "root"]), top=NUMBERS, thing=NUMBERS, once=True)
    async def import_tree(self, user: str, top: int, thing: int) -> None:
        if len(self.world.tree) < editing.NAMES_MAX:
            await self._import(user, free_path(self.world, self._top(top), thing, "i"))

    async def _import(self, user: str, path: str) -> None:
        expected, url = self.expected, self.source.url
        if not await self.fs.sources.list():
            await self.fs.sources.add(url)
        top, part = self.world.tree[TOP]._replace(view=expected.new_view()), {}
        for key, data in self.objects.items():
            part[key] = expected.new(top, UIDS[user], stat.S_IFREG | 0o644, data)
            for above in ("", parent(key), parent(parent(key))):
                part[above] = expected.new(top, UIDS[user], stat.S_IFDIR | 0o755)
        tree = put(self.world.tree, path, part)

        async def call(fs) -> None:
            await fs.sources.import_tree(url, path)
            tree[path] = having(tree[path], **{LISTING: await self.fs.getxattr(path, LISTING)})

        if await self.world.attempt(user, [path], call, tree):
            base = below(self.world.tree, path)
            expected.note(base[""].view, imported=Import(user, base))

    @step(_imports, number=NUMBERS, key=st.sampled_from(KEYS), deletes=FLAGS, how=HOWS)
    async def refresh(self, number: int, key: str, deletes: bool, how: How) -> None:
        if deletes and key in self.objects and len(self.objects) > 1:
            del self.objects[key]
        else:
            self.objects[key] = self.world.unique()
        self.source.change({key: self.objects.get(key)})
        await self._refresh(pick(self._imports(), number), how)

    async def _refresh(self, path: str, how: How) -> None:
        world = self.world
        if path not in self._imports():
            return
        imported = self.expected.views[world.tree[path].view].imported
        # A dry run updates the hidden listing, whose inode numbers the oracle needs.
        try:
            with suppress(MergeConflict, CrossesView, QuotaExceeded):
                await self.fs.sources.refresh(path, dry_run=True)
        except InvalidArgument as error:
            raise AssertionError(f"the import {path} is damaged") from error
        listing = await world.copy(f"{attribute(world.tree[path], LISTING).decode()}/tree")
        assert_equal(files(listing), self.objects, "the listing of the bucket")

        async def call(fs, **options):
            return (await fs.sources.refresh(path, **options)).merge

        user, more = (
            self._able(imported.user, path),
            {"how": how, "locks": self.locks, "kind": "refresh"},
        )
        if any(
            is_within(path, one) and not may_read(thing, UIDS[user])
            for one, thing in world.tree.items()
        ):
            user = "root"
        result = await judge(world, user, call, imported.base, Saved(listing, {}), path, **more)
        if result and result.id:
            self.expected.note(world.tree[path].view, imported=imported._replace(base=listing))

    @step(lambda self: self.objects, top=NUMBERS, once=True)
    async def copy_into_volume(self, top: int) -> None:
        await self.fs.sources.copy(self._top(top))

    @step(number=NUMBERS, once=True)
    async def export(self, number: int) -> None:
        """Export a directory or a snapshot over the last export."""
        choices = [(None, top, self.expected.save(top)) for top in (ORIGIN, *self.clones)]
        choices += [(name, path, saved) for name, (_, path, saved) in self.snapshots.items()]
        name, path, saved = pick(choices, number)
        export = functools.partial(
            self.fs.export_tree, path, self.target.url, at=name, delete=True, allow_empty=True
        )
        if saved.is_incomplete:
            with pytest.raises(NotPermitted):
                await export()
        await export(force=saved.is_incomplete)
        assert_equal(self.target.files(), files(saved.tree), "the export")
        SEEN["export"] += 1

    # ------------------------------------------------------------ expiry and collection

    @step(once=True)
    async def expire(self) -> None:
        await self._expire()

    async def _expire(self) -> None:
        """End the leased snapshots, the undos, the trash and the private copy."""
        await self.world.expire()
        for path in list(self.world.private):
            assert not await self.fs.exists(path)
            await self.world.confirm(self._forget(path))
        for done in self.done:
            with pytest.raises(NotFound):
                await self.fs.undo_merge(done.target, done.id)
        self.snapshots = {name: one for name, one in self.snapshots.items() if "held" in name}
        self.done, self.trashed = [], []
        await self._collect()

    @step(flattens=FLAGS, once=True)
    async def collect(self, flattens: bool) -> None:
        for _ in range(2 * flattens):  # its last step waits for the collector
            for view in sorted({one.view for one in self.world.tree.values()} - {0}):
                self.world.cluster.internal(Flatten(view, 65_536))
            await self.world.collect()
        await self._collect()

    async def _collect(self) -> None:
        await self.world.collect()
        invariants.check(self.world.cluster.machine._txn.present)
        await self.world.confirm(self.world.tree)
        entries = {(row.view, row.trash) for row in await self.fs.trash.list()}
        assert entries == {entry.id for entry in self.trashed}, "the trash differs"
        for name, (_, path, saved) in self.snapshots.items():
            found = await RightsCopier(self.fs.at(name), set()).copy(path)
            assert_equal(shown(found), shown(saved.tree), "a snapshot")
        SEEN["collected"] += bool(self.world.collector.objects)
