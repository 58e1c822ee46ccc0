"""Describe what a merge changes in its target, as `fs.diff` would."""

from __future__ import annotations

import stat
from collections.abc import Iterator

from msgspec.structs import replace

from nokv.client.versions.diff import Difference
from nokv.client.versions.merging.identity import Thing, in_order, slot_path
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.steps import depths, is_cloned, new_attributes
from nokv.client.versions.merging.view_matching import SOURCE, TARGET
from nokv.types.diffs import Changed, Seen


def changes_of(things: list[Thing]) -> tuple[Difference, ...]:
    """Return the changes of the target, ordered by path."""
    depth = depths(things)
    usage = _usage(things)
    rows = [row for thing in things for row in _rows(thing, depth, usage)]
    return tuple(sorted(rows, key=lambda row: (row.path.split("/"), row.kind != "D")))


def _usage(things: list[Thing]) -> dict[Thing, tuple[int, int]]:
    """Return the entries and bytes that each new directory gets, which may be fewer than it had."""
    found = {one: (0, 0) for one in things if _is_filled(one)}
    for thing in things:
        slots = [slot for slot in thing.final if slot[0] in found]
        node = _after(thing) if slots and thing not in found else None
        more = (1, 0) if node is None else (1 + node.entries, node.size)
        while slots:
            directory, _ = slots.pop()
            found[directory] = found[directory][0] + more[0], found[directory][1] + more[1]
            slots += [slot for slot in directory.final if slot[0] in found]
    return found


def _is_filled(thing: Thing) -> bool:
    return thing.exists and thing.is_brought and thing.item.is_directory and not thing.item.is_view


def _rows(
    thing: Thing, depth: dict[Thing, int], usage: dict[Thing, tuple[int, int]]
) -> Iterator[Difference]:
    old, target = thing.names[TARGET], thing.items[TARGET]
    lost = in_order(old - thing.final)
    gained = [one for one in in_order(thing.final - old) if not is_cloned(one[0], depth)]
    what = _what(thing) if thing.exists and target is not None else Changed(0)
    if not (lost or gained or what):
        return
    before = None if target is None else _seen(target)
    after = _after(thing) if thing.exists else None
    if after and thing in usage:
        after = replace(after, entries=usage[thing][0], size=usage[thing][1])
    kind = "M" if before and after and before.file_type == after.file_type else "T"
    if len(lost) == len(gained) == 1:
        yield Difference(
            "R", slot_path(gained.pop()), slot_path(lost.pop(), is_old=True), before, after, what
        )
    if what and not old:
        yield Difference(kind, "", None, before, after, what)
    for slot in in_order(old & thing.final) if what else ():
        yield Difference(kind, slot_path(slot), None, before, after, what)
    for slot in gained:
        yield Difference("A", slot_path(slot), None, None, after, Changed(0))
    for slot in lost:
        if slot[0].exists:
            yield Difference("D", slot_path(slot, is_old=True), None, before, None, Changed(0))


def _what(thing: Thing) -> Changed:
    names = set(new_attributes(thing))
    what = Changed(0)
    if thing.is_brought or thing.is_refilled or thing.text is not None:
        what |= Changed.DATA
    if thing.mtime_ns is not None or any(isinstance(name, str) for name in names):
        what |= Changed.ATTRIBUTES
    if any(isinstance(name, bytes) for name in names):
        what |= Changed.XATTRS
    return what


def _after(thing: Thing) -> Seen:
    source = thing.items[SOURCE]
    seen = _seen(source if thing.is_refilled and source is not None else thing.item)
    if thing.text is not None:
        seen = replace(seen, size=len(thing.text))
    attributes = thing.attributes or {}
    if isinstance(mode := attributes.get("mode"), tuple):
        seen = replace(seen, mode=mode[0], uid=attributes["uid"], gid=attributes["gid"])
    return seen


def _seen(item: Item) -> Seen:
    one = item.node
    kind, mode = one.mode >> 12, stat.S_IMODE(one.mode)
    counts = one.size, one.generation, one.entries
    return Seen(item.view, one.inode, kind, *counts, mode, one.uid, one.gid, one.mtime_ns)
