"""Shards, and the directories that are placed on them.

docs/reference/rules.md (Shards) defines the rules.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import astuple

from nokv.client.arguments import checked_methods
from nokv.client.cluster.calls import ask, change, query
from nokv.client.cluster.continuous_backup import flush
from nokv.client.cluster.core import Core
from nokv.client.paths import AnyPath, at, decode_name, join, split
from nokv.client.reads import Part
from nokv.client.reserved import NAME as RESERVED
from nokv.errors import (
    AlreadyExists,
    ChangeRefused,
    DeadlineExceeded,
    InvalidArgument,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotPermitted,
    NotReady,
    NotSupported,
    PermissionDenied,
    Unavailable,
    quoted,
)
from nokv.paging import Pages
from nokv.types.commands import Create, Rmdir, Unlink
from nokv.types.formats import HISTORY_FORMAT, SHARDS_FORMAT
from nokv.types.moments import GetHistorySetting, HistorySetting, SetHistory
from nokv.types.reads import (
    AttrReply,
    DirEntry,
    DirPage,
    GetAttr,
    GetUsage,
    Lookup,
    ReadDir,
    StatFs,
    StatFsReply,
    UsageReply,
)
from nokv.types.shards import (
    AddShard,
    Displace,
    EndTree,
    ListPlaced,
    MakeTree,
    Place,
    Placed,
    PlacedReply,
    RemoveShard,
    ShardMember,
    node_of,
)
from nokv.types.tokens import PRIVATE_PREFIX
from nokv.types.values import At, Caller
from nokv.types.views import ViewMade
from nokv.wire.codec import expect
from nokv.wire.rpc import StatusReply, TransferLeadership

DIRECTORY_MODE: Final = 0o755

RESERVED_MODE: Final = 0o1777

CONNECTED_S: Final = 5.0
"""How long a new leader may take to reach all voters."""
POLL_S: Final = 0.1


def reserved_at(shard: int) -> bytes:
    """Return the path of the reserved directory on another shard, which `ShardSet.add` creates."""
    return b"/.nokv/shard-%d" % shard


def adding_at(shard: int) -> At:
    """Return the address of the empty file that exists while a shard is being added."""
    return At(path=(RESERVED, b"adding-shard-%d" % shard), follow=False, top=2)


class ShardInfo(NamedTuple):
    """A shard of the volume."""

    number: int
    nodes: tuple[int, ...]
    """The nodes that have its data."""
    leader: int
    """The node that leads it; 0 if none answers."""
    entries: int
    """Files, directories and links in it; 0 if none answers."""
    placed: tuple[str, ...]
    """The directories that are placed on it."""
    ending: bool = False
    """Whether it is being removed. It is deleted once its trash, snapshots and objects are gone."""
    adding: bool = False
    """Whether `add` is still running or was interrupted. The next `add` finishes this shard."""
    commands_per_s: int = 0
    """Commands that its leader applied in the last second; 0 if none answers."""
    changing: tuple[int, ...] = ()
    """The nodes for which `nokv member add` or `remove` is still running or was interrupted."""


@checked_methods
class ShardSet(Part):
    """The shards: `fs.shards`. Changes need a client with the admin secret."""

    async def list(self) -> tuple[ShardInfo, ...]:
        """Return all shards and what is placed on them, inside the client's root."""
        found = await self._placed()
        first, *others = await asyncio.gather(
            *[self._info(number, found) for number in (0, *(s.number for s in found.shards))]
        )
        adding = await self._unfinished(found)
        marked = [
            info._replace(ending=one.ending, adding=one.number == adding)
            for info, one in zip(others, found.shards, strict=True)
        ]
        return (first, *marked)

    async def _info(self, number: int, found: PlacedReply) -> ShardInfo:
        root = self._core.root
        own = [one.path for one in found.placed if one.shard == number and one.path]
        own = [path for path in own if tuple(path.split(b"/")[1 : len(root) + 1]) == root]
        paths = tuple([decode_name(path) for path in own if path != reserved_at(number)])
        try:
            core = await self._core.shards.core(number)
            status = await core.router.leader_status(self._options.deadline_s)
            if root or core.caller.token:  # a confined client cannot name the shard's root
                entries = (await core.read(StatFs(), StatFsReply)).files
            else:
                entries = (await core.read(GetUsage(At()), UsageReply)).entries
        except Unavailable, DeadlineExceeded, NotReady:
            return ShardInfo(number, (), 0, 0, paths)
        nodes = tuple([member.node for member in status.members])
        parts = [part for one in found.shards if one.number == number for part in one.members]
        hosts = {node_of(part.node) for part in parts}
        changing = tuple(sorted(hosts - {member.node for member in status.members if member.voter}))
        info = ShardInfo(number, nodes, status.leader, entries, paths)
        return info._replace(commands_per_s=status.commands_per_s, changing=changing)

    async def _placed(self) -> PlacedReply:
        if not await self._core.speaks(SHARDS_FORMAT):
            return PlacedReply((), (), 0)
        return await query(self._core, self._options, ListPlaced(), PlacedReply)

    async def find(self, path: AnyPath) -> str | None:
        """Return the placed directory that holds a path, or None: shard 0 holds it.

        Renames and hard links work between paths with the same answer. So a program that renames
        its results into place must write its temporary files in the same placed directory.
        """
        shard, there = await self._core.shards.find(at(path))
        if not shard:
            return None
        number = int(there.path[0])
        placed = (await self._placed()).placed
        return next((decode_name(one.path) for one in placed if one.number == number), None)

    # ------------------------------------------------------------ shards

    async def add(self) -> int:
        """Add a shard on the voters of shard 0, wait until it serves, and return its number.

        If an earlier call was interrupted, this finishes that shard instead of adding another.

        Raises:
            NotSupported: some nodes run an older version.
            Unavailable: a voter does not answer. The shard begins on all of them.
        """
        core, deadline_s = self._core, self._options.deadline_s
        if not await core.speaks(SHARDS_FORMAT):
            message = "this cluster is too old for further shards"
            raise NotSupported(message, hint="upgrade all nodes")
        found = await self._placed()
        number = await self._unfinished(found)
        if not number:
            status = await self._all_connected()
            members = tuple(
                [ShardMember(one.node, one.peer, one.rpc) for one in status.members if one.voter]
            )
            number = found.newest + 1
            *above, name = adding_at(number).path
            with suppress(AlreadyExists):
                await self._do_in(0, Create(At(path=tuple(above)), name, 0o644))
            await core.propose(AddShard(number, members), (), deadline_s)
        await self._finish(number)
        return number

    async def _unfinished(self, found: PlacedReply) -> int:
        """Return the shard whose `add` has not ended, or 0. Only the newest can be such a one."""
        if any(one.number == found.newest and not one.ending for one in found.shards):
            with suppress(NotFound, NotADirectory, PermissionDenied):
                await query(self._core, self._options, GetAttr(adding_at(found.newest)), AttrReply)
                return found.newest
        return 0

    async def _finish(self, number: int) -> None:
        """Do the steps of `add` that follow `AddShard`. Each can be repeated."""
        try:
            await self._place(reserved_at(number), number, RESERVED_MODE)
        except AlreadyExists as error:
            if await self._placed_at(reserved_at(number)) is None:
                hint = "remove it, then repeat: nokv shard add"
                raise error.reworded(hint=hint) from None
        except (Unavailable, DeadlineExceeded, NotReady) as error:
            message = f"shard {number} does not serve yet: {error.message}"
            hint = "all its nodes must run (nokv status); then finish it: nokv shard add"
            raise Unavailable(message, hint=hint) from None
        await self._spread(number)
        await flush(self._core, (number, 0))  # a restore needs an image of each shard in use
        await self._unmark(number)

    async def _unmark(self, number: int) -> None:
        *above, name = adding_at(number).path
        with suppress(NotFound):
            await self._do_in(0, Unlink(At(path=tuple(above)), name))

    async def _spread(self, number: int) -> None:
        """Hand a new shard to the node that leads the fewest, if that works at once."""
        router = (await self._core.shards.core(number)).router
        with suppress(TimeoutError, ChangeRefused):
            async with asyncio.timeout(CONNECTED_S):
                shards = {one.number: one for one in await self.list()}
                new = shards.pop(number)
                leaders = [one.leader for one in shards.values()]
                node = min((new.leader, *new.nodes), key=leaders.count)
                if node != new.leader:
                    await router.call_leader(TransferLeadership(node), self._options.deadline_s)

    async def _all_connected(self) -> StatusReply:
        """Return the leader's status once it is connected to all voters."""
        deadline_s = self._options.deadline_s
        end_s = time.monotonic() + min(deadline_s, CONNECTED_S)
        while True:
            status = await self._core.router.leader_status(deadline_s)
            voters = {member.node for member in status.members if member.voter}
            heard = {peer.node for peer in status.peers if peer.connected} | {status.node}
            if voters <= heard:
                return status
            if time.monotonic() > end_s:
                away = ", ".join(map(str, sorted(voters - heard)))
                message = f"a shard begins on all voters, and the leader cannot reach node {away}"
                raise Unavailable(message, hint="start it, or remove it: nokv member remove")
            await asyncio.sleep(POLL_S)

    async def remove(self, number: int) -> None:
        """Remove a shard on which no directory is placed. Its number is never used again.

        Raises:
            InvalidArgument: it is shard 0.
            NotEmpty: a directory is placed on it, or the shard has copies of `cite` or `run`.
            NotFound: there never was such a shard.
        """
        found = await self._placed()
        if not number:
            message = "shard 0 has every directory that is not placed"
            raise InvalidArgument(message, hint="list the others: nokv shard list")
        if not 0 < number <= found.newest:
            raise _no_shard(number)
        placed = [one.path for one in found.placed if one.shard == number]
        count = len(placed) - (reserved_at(number) in placed)
        if count:
            what = "a directory is" if count == 1 else f"{count} directories are"
            hint = "empty and remove what nokv shard list shows: nokv rmdir --shard PATH"
            raise NotEmpty(f"{what} placed on shard {number}", hint=hint)
        if placed:
            await self._unmark(number)  # the shard has served, so it must end in the usual way
            try:
                await self.rmdir(reserved_at(number))
            except NotEmpty:
                await self._clear_reserved(number)
                await self.rmdir(reserved_at(number))
        await self._do_in(0, RemoveShard(number))

    async def _clear_reserved(self, number: int) -> None:
        """Remove the users' empty directories from a shard's reserved one. Raises NotEmpty."""
        path = decode_name(reserved_at(number))
        kept = []
        async for page in Pages(lambda after: self._ask(ReadDir(at(path), after), DirPage), b""):
            for entry in page.entries:
                try:
                    if entry.name.startswith(PRIVATE_PREFIX):
                        await self._remove_private(at(path), entry)
                    else:
                        await self._do(Rmdir(at(path), entry.name))
                except NotEmpty, NotADirectory, NotPermitted, PermissionDenied:
                    kept.append(decode_name(entry.name))
        if kept:
            message = f"shard {number} keeps copies or listings in {path}: {', '.join(kept[:5])}"
            hint = f"if nobody needs them, remove them as root: nokv rm -r {quoted(f'{path}/*')}"
            raise NotEmpty(message, hint=hint)

    async def _remove_private(self, parent: At, entry: DirEntry) -> None:
        """Remove a token's private workspace, if it has only empty directories."""
        core, as_root = self._core, self._options._replace(caller=Caller())
        inside = At(entry.view, entry.inode)
        for one in (await ask(core, as_root, ReadDir(inside), DirPage)).entries:
            await change(core, as_root, Rmdir(inside, one.name))
        await change(core, as_root, Rmdir(parent, entry.name))

    # ------------------------------------------------------------ directories

    async def mkdir(self, path: AnyPath, shard: int, mode: int = DIRECTORY_MODE) -> None:
        """Create an empty directory whose contents lie on a shard.

        Raises:
            AlreadyExists: the name is taken.
            InvalidArgument: the directory above is itself on another shard.
            NotFound: the shard or the directory above does not exist.
            NotReady: `add` has not finished the shard.
        """
        if not shard:
            message = "shard 0 has every directory that is not placed"
            raise InvalidArgument(message, hint="create it with mkdir")
        found = await self._placed()
        if shard not in {one.number for one in found.shards}:
            raise _no_shard(shard)
        if shard == await self._unfinished(found):
            message = f"shard {shard} is still being added, or that was interrupted"
            raise NotReady(message, hint="finish it first: nokv shard add")
        await self._place(path, shard, mode & ~self._core.config.umask)

    async def _place(self, path: AnyPath, shard: int, mode: int) -> None:
        parent, name = split(path)
        core, deadline_s = await self._core.shards.core(shard), self._options.deadline_s
        await _pass_on_history(self._core, core)
        while True:
            op = Place(At(0, 1, parent), name, mode, shard)
            caller = self._core.caller
            try:
                number = expect((await change(self._core, self._options, op)).value, ViewMade).view
                make = MakeTree(number, mode, caller.uid, caller.gid)
            except AlreadyExists:
                left = await self._placed_at(path)
                if left is None or left.shard != shard:
                    raise
                if await self._has_tree(core, left.number):
                    message = f"{decode_name(left.path)} is already placed on shard {shard}"
                    hint = "it is ready for use, also if the command that placed it was interrupted"
                    raise AlreadyExists(message, hint=hint) from None
                make = MakeTree(left.number, left.mode, left.uid, left.gid)
            try:
                await core.propose(make, (), deadline_s)
            except NotFound:  # a later directory was made first, or this one was being removed
                await self._core.propose(Displace(make.number), (), deadline_s)
            else:
                return

    async def _placed_at(self, path: AnyPath) -> Placed | None:
        """Return the entry at a path without links, also if an interrupted command has left it."""
        parent, name = split(path)
        where = join((*parent, name))
        return next((one for one in (await self._placed()).placed if one.path == where), None)

    async def _has_tree(self, core: Core, number: int) -> bool:
        """Return whether the shard has the contents of an entry."""
        try:
            await core.read(Lookup(At(), b"%d" % number), AttrReply)
        except NotFound:
            return False
        return True

    async def rmdir(self, path: AnyPath) -> None:
        """Remove an empty directory that is placed on a shard.

        Raises:
            InvalidArgument: the directory is not placed.
            NotEmpty: it has entries.
        """
        deadline_s = self._options.deadline_s
        placed = await self._placed_at(path) or await self._linked(path)
        if placed is None:
            return  # another client has just removed it
        number = placed.number
        core = await self._core.shards.core(placed.shard)
        make = MakeTree(number, placed.mode, placed.uid, placed.gid)
        try:  # it may never have been made, or be removed halfway
            await core.propose(make, (), deadline_s)
        except NotFound:
            pass
        else:
            await core.propose(EndTree(number), (), deadline_s)
        await self._core.propose(Displace(number), (), deadline_s)

    async def _linked(self, path: AnyPath) -> Placed | None:
        """Return the entry to which a path with links leads; None if it was just removed."""
        shard, there = await self._core.shards.find(at(path))
        if not shard or len(there.path) != 1:
            message = f"{path!r} is not placed on a shard"
            raise InvalidArgument(message, hint="list what is: nokv shard list")
        number = int(there.path[0])
        return next((one for one in (await self._placed()).placed if one.number == number), None)


def _no_shard(number: int) -> NotFound:
    return NotFound(f"the volume has no shard {number}", hint="list them: nokv shard list")


async def _pass_on_history(first: Core, other: Core) -> None:
    """Give a new shard the history of shard 0 at once. The worker would do so later."""
    if await first.speaks(HISTORY_FORMAT) and await other.speaks(HISTORY_FORMAT):
        setting = await first.read(GetHistorySetting(), HistorySetting)
        if setting.is_on:
            await other.propose(SetHistory(*astuple(setting)), (), first.config.deadline_s)
