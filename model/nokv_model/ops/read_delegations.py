"""Read delegations: only its single holder changes what a delegated directory shows."""

from __future__ import annotations

from dataclasses import replace

from msgspec import structs

from nokv.types.commands import Mkdir, Op
from nokv.types.delegations import (
    DELEGATIONS_MAX,
    EVICTED,
    EVICTED_AGE_NS,
    HOLDERS_MAX,
    WAY_MAX,
    Delegate,
    DelegationReply,
    EndRecalls,
    GetDelegation,
    Own,
)
from nokv.types.formats import OWN_CHANGES_FORMAT
from nokv.types.results import Done, Made, MadeDelegated, ResultValue
from nokv.types.values import At, Caller
from nokv_model.core.access import Resolver, X, require
from nokv_model.core.body import effective
from nokv_model.core.state import Delegation, State
from nokv_model.core.step import Step
from nokv_model.core.tree import Forest, Inode, Key


def delegate(step: Step, op: Delegate) -> Done:
    """Add a holder, unless the directory is recalled, has no short path, or finds no room."""
    directory = Resolver(step.forest, step.caller).parent(At(op.view, op.inode))
    require(step.caller, directory, X)
    every = step.state.delegations
    old = every.get(directory.key)
    if old is not None:
        if not old.recalled and old.holders is not None:
            holders = old.holders | {op.holder}
            every[directory.key] = replace(
                old, holders=holders if len(holders) <= HOLDERS_MAX else None
            )
    elif step.forest.is_shown(directory) and len(_way(step.forest, directory)) <= WAY_MAX:
        if len(every) < DELEGATIONS_MAX:
            born_ns = step.cluster_ns if step.state.format >= OWN_CHANGES_FORMAT else 0
            every[directory.key] = Delegation(frozenset({op.holder}), born_ns=born_ns)
        elif not any(one.recalled for one in every.values()):
            young = {
                key
                for key, one in every.items()
                if one.born_ns and step.cluster_ns - one.born_ns < EVICTED_AGE_NS
            }
            recall(step.state, set(list(every)[:EVICTED]) - young, step.version)
    return Done()


def recall(state: State, directories: set[Key], version: int) -> None:
    """Mark delegations as recalled, unless they are."""
    for key in directories:
        old = state.delegations[key]
        state.delegations[key] = replace(old, recalled=old.recalled or version)


def end_recalls(step: Step, op: EndRecalls) -> Done:
    """Delete the delegations that were recalled at the versions."""
    every = step.state.delegations
    for key in [key for key, one in every.items() if one.recalled and one.recalled in op.versions]:
        del every[key]
    return Done()


def get_delegation(state: State, caller: Caller, read: GetDelegation) -> DelegationReply:
    """Return whether the holder has the directory, and the path is the end of its way."""
    directory = Resolver(state.forest, caller).parent(read.at)
    found = state.delegations.get(directory.key)
    is_held = found is not None and not found.recalled
    is_held = is_held and found is not None and read.holder in (found.holders or {read.holder})
    start, path = (read.at.view, read.at.inode), read.at.path
    way = _way(state.forest, directory)[: len(path)][::-1]
    is_straight = tuple(name for _, name in way) == path and (not way or way[0][0] == start)
    return DelegationReply(state.forest.attr(directory), is_held and is_straight)


def changed(before: State, after: State) -> set[Key]:
    """Return the delegated directories that show something else after a command."""
    return {
        key
        for key in before.delegations
        if not _is_kept(before.forest, after.forest, before.forest.inodes[key])
    }


def passed(before: State, after: State, own: Own) -> set[Key]:
    """Return the directories that the command of a holder may change."""
    old, new = before.forest, after.forest
    in_place = {
        key
        for key in _alone(before, own).intersection(own.kept, new.inodes)
        if _way(old, old.inodes[key]) == _way(new, new.inodes[key])
    }
    return in_place | _alone(before, own).intersection(own.returned)


def finish(step: Step, own: Own, op: Op, value: ResultValue) -> ResultValue:
    """End what a successful command returns, and delegate the directory that it has made."""
    every = step.state.delegations
    for key in _alone(step.state, own).intersection(own.returned):
        del every[key]
    if not (own.wants_new and isinstance(op, Mkdir) and isinstance(value, Made)):
        return value
    key = value.attr.view, value.attr.inode
    way = _way(step.forest, step.forest.inodes[key])
    has_room = len(way) <= WAY_MAX and 2 * len(every) < DELEGATIONS_MAX
    if not has_room or way[0][0] not in _alone(step.state, own).intersection(own.kept):
        return value
    every[key] = Delegation(frozenset({own.holder}), born_ns=step.cluster_ns)
    return MadeDelegated(value.attr)


def _alone(state: State, own: Own) -> set[Key]:
    every, only = state.delegations.items(), frozenset({own.holder})
    return {key for key, one in every if one.holders == only and not one.recalled}


def _is_kept(before: Forest, after: Forest, old: Inode) -> bool:
    """Whether way, attributes, names, and the files that had one name are as they were."""
    new = after.inodes.get(old.key)
    if new is None or (_way(before, old), old.entries) != (_way(after, new), new.entries):
        return False
    files = [one for one in before.children(old) if not one.is_directory and len(one.names) == 1]
    return all(_shown(before, one) == _shown(after, after.inodes[one.key]) for one in (old, *files))


def _shown(forest: Forest, inode: Inode) -> object:
    return structs.replace(forest.attr(inode), parent=0), effective(inode.content)


def _way(forest: Forest, directory: Inode) -> list[tuple[Key, bytes]]:
    """Return (directory, name) of each step from the directory up to the root."""
    return [name for key in forest.all_ancestors(directory) for name in forest.inodes[key].names]
