"""Each call of the SDK takes effect once, or reads, at one point between its begin and its end."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from math import inf
from typing import Any

from tests.simulation.whole.mounts.inodes import Key
from tests.simulation.whole.mounts.judges.facts import Facts, is_name
from tests.simulation.whole.mounts.record import HOLE, Harm, SdkCall
from tests.simulation.whole.mounts.reference import State
from tests.simulation.whole.mounts.sdk_client import SNAPSHOT_S

from nokv import errors
from nokv.client import reads
from nokv_campaign.record import MAYBE

Tree = dict[str, Any]
"""Maps each name to another tree, or to the list of a file's cells."""
ANSWERS = (errors.NotFound, errors.AlreadyExists, errors.NotEmpty)
GIVEN_UP = (*MAYBE, errors.NotLeader, errors.NotReady)
"""At its deadline, a call may fail with the last refusal that it got."""
NO_NODE = (*GIVEN_UP, errors.InvalidArgument)
"""The node that a read has chosen may be away, or replaced."""
FROZEN = {"snapshot", "clone"}
READS = {"read", "open", "list", "tree"}


def tree_of(state: State, top: Key) -> Tree:
    """Return a tree that may be changed. The names of one file share their list."""
    inodes = {
        place: {} if place in state.directories else list(cells)
        for place, cells in state.places.items()
        if not is_name(place)
    }
    for place, cells in state.places.items():
        if is_name(place):
            inodes[place[0]][place[1].decode()] = inodes[cells[0]]
    return inodes[top]


def find(tree: Tree, path: str) -> Any:
    for name in filter(None, path.split("/")):
        if name not in tree:
            raise errors.NotFound
        tree = tree[name]
    return tree


def answer(tree: Tree, argument: tuple[Any, ...]) -> object:
    """Do a call in a tree, and return its answer or raise its error."""
    kind, path, *rest = argument if len(argument) > 1 else (*argument, "")
    if kind in READS:
        return sorted(find(tree, path)) if kind == "list" else find(tree, path)
    above, _, name = path.rpartition("/")
    directory = find(tree, above)
    match kind, *rest:
        case ("write", _, True) | ("mkdir",) if name in directory:
            raise errors.AlreadyExists
        case "write", cells, _:
            directory.setdefault(name, [])[:] = cells
        case ("mkdir",):
            directory[name] = {}
        case "publish", files:
            directory[name] = {one: list(cells) for one, cells in files.items()}
        case "patch", start, cells:
            file = find(directory, name)
            file += [HOLE] * (start - len(file))
            file[start : start + len(cells)] = cells
        case "append", cells:
            find(directory, name).extend(cells)
        case "truncate", size:
            file = find(directory, name)
            file[:] = (file + [HOLE] * size)[:size]
        case "copy", target:
            above, _, new_name = target.rpartition("/")
            cells, there = find(directory, name), find(tree, above)
            there.setdefault(new_name, [])[:] = cells
        case "rename", target:
            above, _, new_name = target.rpartition("/")
            moved, there = find(directory, name), find(tree, above)
            if isinstance(moved, dict) and there.get(new_name):
                raise errors.NotEmpty
            if there.get(new_name) is not moved:
                there[new_name] = directory.pop(name)
        case _:
            find(directory, name)
            del directory[name]
    return None


def check(facts: Facts) -> Iterator[str]:
    applied: set[SdkCall] = set()
    for before, after in pairwise(facts.reference.states):
        if after.client is not None and not after.client.is_mount:
            calls = [one for one in facts.record.sdk_calls if one.call.client is after.client]
            running = [one for one in calls if one not in applied and _may_act(one, after.time_s)]
            found = [one for one in running if _leads_to(facts, one, before, after)]
            applied.update(found[-1:])
            if not found:
                asked = "".join(f"\n  {one.call}" for one in running)
                yield f"{after.time_s:.6f} s: {after.client} has changed what no call asked.{asked}"
    for one in facts.record.sdk_calls:
        if problem := _check_call(facts, one, is_applied=one in applied):
            yield f"{problem}:\n  {one.call}"


def _may_act(one: SdkCall, time_s: float) -> bool:
    call = one.call
    if one.argument[0] in {*READS, *FROZEN, "past"} or time_s < call.begun_s:
        return False
    return isinstance(call.error, MAYBE) or (call.error is None and time_s <= call.done_s)


def _leads_to(facts: Facts, one: SdkCall, before: State, after: State) -> bool:
    tree = tree_of(before, facts.reference.top)
    try:
        answer(tree, one.argument)
    except ANSWERS:
        return False
    return tree == tree_of(after, facts.reference.top)


def _check_call(facts: Facts, one: SdkCall, *, is_applied: bool) -> str:
    call, reference, kind = one.call, facts.reference, one.argument[0]
    if call.done_s > facts.record.end_s or (is_applied and call.error is None):
        return ""
    if kind in {*FROZEN, "past"} and isinstance(call.error, errors.NotFound | None):
        return _check_snapshot(facts, one)
    if kind == "read" and one.argument[2] and isinstance(call.error, NO_NODE):
        return ""
    if call.error is not None and not isinstance(call.error, ANSWERS):
        is_gone = kind == "past" and isinstance(call.error, errors.SnapshotGone)
        return _check_snapshot(facts, one) if is_gone else check_failure(facts, one.call)
    for state in reference.states_during(call.begun_s, call.done_s):
        tree = tree_of(state, reference.top)
        try:
            is_same = answer(tree, one.argument) == one.answer and call.error is None
            if is_same and tree == tree_of(state, reference.top):
                return ""
        except ANSWERS as error:
            if isinstance(call.error, type(error)):
                return ""
    if kind == "list" and call.error is None and _is_paged_listing(facts, one):
        return ""
    return "The model never gave the answer of this call while it ran"


def _is_paged_listing(facts: Facts, one: SdkCall) -> bool:
    """Its pages show different versions, but each name that stayed is listed once."""
    listings = []
    for state in facts.reference.states_during(one.call.begun_s, one.call.done_s):
        with suppress(errors.NotFound):
            listings.append(set(answer(tree_of(state, facts.reference.top), one.argument)))
    names = set(one.answer)
    if not listings or not len(names) == len(one.answer) >= reads.PAGE:
        return False
    return set.intersection(*listings) <= names <= set.union(*listings)


def _check_snapshot(facts: Facts, one: SdkCall) -> str:
    reference, name = facts.reference, one.argument[1]
    if one.call.error is not None:
        return "" if ends_s(facts, name) < one.call.done_s else "A snapshot or clone is gone early"
    if name not in reference.snapshots:
        return "The model has no such snapshot or clone"
    shown = tree_of(reference.state_at(reference.snapshots[name]), reference.top)
    return "" if one.argument[0] in FROZEN or one.answer == shown else "A frozen tree has changed"


def ends_s(facts: Facts, name: str) -> float:
    """Return from when a snapshot or a clone may be missing."""
    made = next(one for one in facts.record.sdk_calls if one.argument[1:] == (name,))
    if made.call.error is not None:
        return 0.0
    return made.call.begun_s + SNAPSHOT_S if made.argument[0] == "snapshot" else inf


def check_failure(facts: Facts, call: Any) -> str:
    """Return a problem unless a fault explains the error of a call."""
    error, span = call.error, (call.begun_s, call.done_s)
    harmed_s, wait_s = facts.record.harmed_s, call.client.wait_s
    if isinstance(error, errors.ObjectMissing | errors.ObjectCorrupt):
        is_explained = False
    elif isinstance(error, errors.ObjectStoreError):
        is_explained = harmed_s(None, *span, Harm.REFUSALS, Harm.NO_STORE) > 0
    else:
        is_explained = isinstance(error, GIVEN_UP) and harmed_s(None, *span, *Harm) > wait_s / 2
    ends = errors.SessionExpired, errors.Stale, errors.VersionNotPinned, errors.UploadFailed
    is_explained |= isinstance(error, ends) and bool(facts.lost_sessions(call.client, *span))
    return "" if is_explained else "No fault explains this error"
