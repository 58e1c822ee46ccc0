"""A cluster with its users, and the checks that follow each of their calls."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from hypothesis import note
from tests.machine.cold_twin import add_cold_twin
from tests.merging.machine import ORIGIN, SEEN
from tests.merging.together.expected import Expected, Place, assert_equal, attribute, put, usage
from tests.merging.together.followers import Replay, check_index
from tests.merging.together.rights import GROUP, UIDS, RightsCopier
from tests.merging.together.settings import Settings, assert_kept
from tests.merging.trees import Tree, is_within
from tests.unit.client import loopback

from nokv.client import AsyncClient, ClientConfig
from nokv.errors import NokvError, NotFound, NotPermitted, PermissionDenied, QuotaExceeded
from nokv.objects.layout import BLOCKS_PREFIX
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.server.worker.garbage_collector import Collector
from nokv.types.trash import ExpireTrash
from nokv.types.values import Caller
from nokv.types.views import ExpireSnapshots

TOP, SCOPE = "/w", "/w/clone0"
SCRATCH = "/scratch"
"""A workspace that the tree in memory leaves out."""
DENIED = (NotPermitted, PermissionDenied)
HOUR_NS = 3600 * 10**9
CONFIG = ClientConfig(deadline_s=60.0, session_ttl_s=300.0, cache_bytes=0)


class World:
    """Alice owns ORIGIN and its clone SCOPE. The token may write to those that begin as views."""

    def __init__(self) -> None:
        self.stack = AsyncExitStack()
        self.users: dict[str, AsyncClient] = {}
        self.private: list[str] = []
        """The paths of private copies. They lie outside of TOP."""
        self.quotas: dict[str, tuple[int, int]] = {}
        """The limits of entries and bytes."""
        self.prefixes: set[Place] = set()
        """The directories that a PUT has created, and their copies."""
        self.first_attributes: set[tuple] = set()
        """The attributes with which they began."""
        self.cloned: set[int] = set()
        """The inode numbers of inner directories that may have a clone."""
        self._attached: set[tuple[Place, str, str]] = set()
        self.numbers = itertools.count(1000)
        self._confirmed = 0
        """The version of the last listing."""

    async def start(self, *, is_workspace: bool) -> None:
        enter = self.stack.enter_async_context
        self.cluster = await enter(loopback.cluster(1, inline_max=32))
        add_cold_twin(self.cluster.machine)
        self.collector = Collector(self, self.cluster.store, volume=loopback.VOLUME, grace_ns=10**9)
        self.secrets = {"root": "of-the-cluster"}
        for user in ("root", "alice", "bob"):
            self.users[user] = await enter(self.connect(user))
        self.fs, alice = self.users["root"], self.users["alice"]
        await self.fs.mkdir("/.nokv", 0o1777)
        await self.fs.mkdir(TOP, 0o777)
        await self.fs.workspaces.create(SCRATCH, 0o777)
        self.settings = Settings(self.cluster, self.fs, SCRATCH)
        await (alice.workspaces.create if is_workspace else alice.mkdir)(ORIGIN, 0o775)
        await alice.mkdir(f"{ORIGIN}/a", 0o775)
        for path in ("b", "a/a"):
            await alice.write_bytes(f"{ORIGIN}/{path}", self.unique(), mode=0o664)
        await alice.clone(ORIGIN, SCOPE, keep_base=True)
        self.buckets = [SCOPE, ORIGIN] if is_workspace else [SCOPE]
        user = f"{UIDS['token']}:{GROUP}"
        made = await self.fs.tokens.create("agent", write=self.buckets, user=user, expires_s=None)
        self.scopes = [*self.buckets, f"/.nokv/token-{made.info.label}"]
        self.secrets["token"] = made.secret
        self.users["token"] = await enter(self.connect("token"))
        # This cluster presigns no URLs, so the token reads imported objects with root's keys.
        self.users["token"].core.sources = self.fs.core.sources
        self.copy = RightsCopier(self.fs, self.prefixes).copy
        self.expected = Expected(await self.listing())
        self._replay = Replay(TOP, self.tree, self.cluster.machine.version)

    def connect(self, user: str):
        how = {"token": self.secrets[user]} if user in self.secrets else {}
        return self.cluster.connect(caller=Caller(UIDS[user], GROUP), config=CONFIG, **how)

    @property
    def tree(self) -> Tree:
        return self.expected.tree

    def unique(self) -> bytes:
        """Return new contents with a field for the index. Every second one needs an object."""
        number = next(self.numbers)
        return b'{"n":%d}' % number + b" " * (number % 2 * 30)

    def is_outside(self, user: str, *paths: str) -> bool:
        """Return whether a path is beyond a token's scopes, or in another user's private copy."""
        if user == "token":
            return not all(any(is_within(path, one) for one in self.scopes) for path in paths)
        own = TOP, f"/.nokv/run-{UIDS[user]}"
        return user != "root" and not all(path.startswith(own) for path in paths)

    def may_be_denied(self, user: str, *trees: Tree) -> bool:
        """Return whether others own a part of these. `tests/machine` checks the exact rights."""
        owners = {attribute(thing, "uid") for tree in trees for thing in tree.values()}
        return user != "root" and owners != {UIDS[user]}

    def exceeds_quota(self, tree: Tree, *, but: str = "") -> bool:
        return any(
            after > max(before, limit)
            for top, limits in self.quotas.items()
            if top != but
            for before, after, limit in zip(
                usage(self.tree, top), usage(tree, top), limits, strict=True
            )
        )

    async def attempt(
        self,
        user: str,
        paths: list[str],
        call: Callable[[AsyncClient], Awaitable[object]],
        predicted: Tree,
        *,
        replaces: str = "",
    ) -> bool:
        """Make a change and return whether it succeeded. A refusal has a reason and no effect.

        The quota of the directory that it `replaces` does not apply.
        """
        is_over = self.exceeds_quota(predicted, but=replaces)
        try:
            await call(self.users[user])
        except NokvError as error:
            note(f"    # {error!r}")
            concerned = [
                {
                    path: thing
                    for path, thing in tree.items()
                    if path != TOP and any(is_within(path, p) or is_within(p, path) for p in paths)
                }
                for tree in (self.tree, predicted)
            ]
            if self.is_outside(user, *paths) and isinstance(error, (NotFound, *DENIED)):
                SEEN["outside"] += 1
            elif isinstance(error, DENIED) and self.may_be_denied(user, *concerned):
                SEEN["denied"] += 1
            elif isinstance(error, QuotaExceeded) and is_over:
                SEEN["over quota"] += 1
            else:
                raise
            await self.confirm(self.tree)
            return False
        assert user != "token" or not self.is_outside(user, *paths), "the token has left its scopes"
        assert not is_over, "a quota is exceeded"
        SEEN[user] += 1
        await self.confirm(predicted)
        return True

    async def confirm(self, predicted: Tree) -> None:
        """Compare a prediction with the listing, and with the replay of the events."""
        self.expected.confirm(predicted, await self.listing())
        await self._replay.check(self.fs, self.tree)
        self._confirmed = self.cluster.machine.version

    async def listing(self) -> Tree:
        tree: Tree = {}
        for top in (TOP, *self.private):
            tree = put(tree, top, await self.copy(top))
        return tree

    async def check(self) -> None:
        """Compare everything with the tree in memory."""
        if self._confirmed != self.cluster.machine.version:
            await self.confirm(self.tree)
        await self.check_index("root")
        await self._check_settings()
        marks = {
            path: self.expected.views[thing.view].is_incomplete
            for path, thing in self.tree.items()
            if self.expected.is_view(path)
        }
        found = {path: await self.fs.is_incomplete(path) for path in marks}
        assert_equal(found, marks, 'the mark "incomplete"')
        for top in {TOP, *self.quotas}:
            quota = await self.fs.quota(top)
            assert (quota.entries, quota.size_bytes) == usage(self.tree, top), f"usage of {top}"
            assert (quota.entries_max, quota.size_bytes_max) == self.quotas.get(top, (0, 0))

    async def _check_settings(self) -> None:
        """A directory keeps what is attached to it, under any name."""
        paths = {thing[:2]: path for path, thing in self.tree.items()}
        found = await self.settings.find(self.tree)
        wanted = {
            (paths[at], kind)
            for at, path, kind in self._attached
            if at in paths
            # Until its next run, a schedule knows a restored copy only by its path (rules.md).
            if kind != "schedule" or paths[at] == path or at in self.settings.scheduled
        }
        assert_kept(wanted, found)
        self._attached = {(self.tree[path][:2], path, kind) for path, kind in found}

    async def check_index(self, user: str) -> None:
        tree = {path: one for path, one in self.tree.items() if not self.is_outside(user, path)}
        await check_index(self.users[user], TOP, tree)

    # ------------------------------------------------------------ the work of leader and worker

    async def read(self, request, _kind):
        return self.cluster.machine.read(loopback.ROOT, request)[1]

    async def run(self, op):
        return self.cluster.internal(op)

    async def expire(self) -> None:
        """Let more than a week pass, and another one for the copies that went to the trash."""
        copies = PrivateCopies(self.cluster.operator)
        for _ in range(2):
            self.cluster.cluster_ns += 8 * 24 * HOUR_NS
            self.cluster.internal(ExpireSnapshots(4096))
            self.cluster.internal(ExpireTrash(4096))
            await copies.remove()
            await copies.remove()

    async def collect(self) -> None:
        """Delete all that nobody needs. The next listing reads each file again."""
        is_busy = True
        while is_busy:
            self.cluster.reap()
            self.cluster.cluster_ns += 2 * 10**9
            for fs in self.users.values():
                session = await fs.core.session(CONFIG.deadline_s)
                for _ in range(2):  # the first answer has the version that the second one reports
                    await session.renew(CONFIG.deadline_s)
            is_busy = await self.collector.collect()
        await self.collector.sweep()
        self.copy = RightsCopier(self.fs, self.prefixes).copy

    async def check_nothing_leaks(self) -> None:
        """Remove everything. The collector must then empty the store."""
        for top in (TOP, SCRATCH):
            await self.fs.remove_tree(top)
        for snapshot in await self.fs.snapshots.list():
            if snapshot.name.startswith(("held", "auto")):
                await self.fs.snapshots.delete(snapshot.name)
        for _ in range(2):
            await self.expire()
            await self.collect()
        assert not await self.fs.snapshots.list(), "a snapshot remains"
        assert not (await self.cluster.store.list(BLOCKS_PREFIX)).objects, "an object remains"
