"""Compares what each user may read at each moment."""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING

from nokv.errors import NameTooLong, PermissionDenied
from nokv.types.moments import ListMoments, ListRetained
from nokv.types.reads import Access
from nokv.types.values import At, Caller
from nokv_model.core import moment_access
from nokv_model.core.tree import Inode, Key

if TYPE_CHECKING:
    from tests.machine.world import World

USERS = Caller(1, 1), Caller(2, 2), Caller(3, 3, (1, 2))


def _above(inodes: dict[Key, Inode], key: Key) -> list[Inode]:
    """Return an inode, and the ancestors of all its names."""
    if key not in inodes:
        return []
    return [inodes[key], *(one for at, _ in inodes[key].names for one in _above(inodes, at))]


def compare_rights(world: World) -> None:
    """Where the shard no longer knows a directory, it may refuse more, and admit only owners."""
    state = world.model.state
    world.ask(ListRetained())
    for version, moment in state.moments.items():
        for (key, inode), user in product(moment.shown.inodes.items(), USERS):
            if key[0] not in moment.views or inode.shard or not moment.shown.is_shown(inode):
                continue
            try:
                have = bool(world.machine.read(user, Access(At(*key), 4, version)))
            except PermissionDenied:
                have = False
            except NameTooLong:
                continue
            if have != moment_access.may(state, user, version, key, 4):
                _check_difference(world, user, version, key, is_admitted=have)
    listed = [one.version for one in world.ask(ListMoments(At())).rows]
    assert listed == [version for version, one in state.moments.items() if 0 in one.views]


def _check_difference(world: World, user: Caller, version: int, key: Key, *, is_admitted: bool):
    state, moment = world.model.state, world.model.state.moments[version]

    def lives(key: Key) -> bool:
        return key in state.forest.inodes and state.forest.is_shown(state.forest.inodes[key])

    if key[1] in state.linked and not lives(key):
        return  # it is open which of its names was the last
    then = _above(moment.shown.inodes, key)
    last = [one for was in then for one in _above(state.last, was.key)]
    is_unknown = any(
        one.view not in moment.views or world.machine.view(one.view).arrived > version
        for one in then
    ) or any(not lives(one.key) and one.key not in moment.shown.inodes for one in last)
    is_owner = any(one.uid == user.uid for one in then + last)
    assert is_unknown, f"{user} is admitted to {key} at {version}: {is_admitted}"
    assert is_owner or not is_admitted, f"{user} reads {key} at {version}"
