"""Describe what a merge changes in its target, as `fs.diff` would."""

from __future__ import annotations

import stat
from collections.abc import Iterator

from msgspec.structs import replace

from nokv.client.versions.diff import Difference
from nokv.client.versions.merging.identity import MergeFile, in_order, slot_path
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.steps import depths, is_cloned, new_attributes
from nokv.client.versions.merging.view_matching import SOURCE, TARGET
from nokv.types.diffs import Changed, Seen


def changes_of(files: list[MergeFile]) -> tuple[Difference, ...]:
    """Return the changes of the target, ordered by path."""
    depth = depths(files)
    usage = _usage(files)
    rows = [row for file in files for row in _rows(file, depth, usage)]
    return tuple(sorted(rows, key=lambda row: (row.path.split("/"), row.kind != "D")))


def lost_paths(files: list[MergeFile]) -> Iterator[str]:
    """Yield the paths whose contents the target loses. An unlisted directory ends with a slash."""
    listed = {directory for file in files for directory, _ in file.names[TARGET]}
    for file in files:
        if (target := file.items[TARGET]) and file not in listed:
            kept = frozenset() if Changed.DATA in _what(file) else file.final
            for slot in file.names[TARGET] - kept:
                yield slot_path(slot, is_old=True) + ("/" if target.is_directory else "")


def _usage(files: list[MergeFile]) -> dict[MergeFile, tuple[int, int]]:
    """Return the entries and bytes that each new directory gets, which may be fewer than it had."""
    found = {one: (0, 0) for one in files if _is_filled(one)}
    for file in files:
        slots = [slot for slot in file.final if slot[0] in found]
        node = _after(file) if slots and file not in found else None
        more = (1, 0) if node is None else (1 + node.entries, node.size)
        while slots:
            directory, _ = slots.pop()
            found[directory] = found[directory][0] + more[0], found[directory][1] + more[1]
            slots += [slot for slot in directory.final if slot[0] in found]
    return found


def _is_filled(file: MergeFile) -> bool:
    return file.exists and file.is_brought and file.item.is_directory and not file.item.is_view


def _rows(
    file: MergeFile, depth: dict[MergeFile, int], usage: dict[MergeFile, tuple[int, int]]
) -> Iterator[Difference]:
    old, target = file.names[TARGET], file.items[TARGET]
    lost = in_order(old - file.final)
    gained = [one for one in in_order(file.final - old) if not is_cloned(one[0], depth)]
    what = _what(file) if file.exists and target is not None else Changed(0)
    if not (lost or gained or what):
        return
    before = None if target is None else _seen(target)
    after = _after(file) if file.exists else None
    if after and file in usage:
        after = replace(after, entries=usage[file][0], size=usage[file][1])
    kind = "M" if before and after and before.file_type == after.file_type else "T"
    if len(lost) == len(gained) == 1:
        yield Difference(
            "R", slot_path(gained.pop()), slot_path(lost.pop(), is_old=True), before, after, what
        )
    if what and not old:
        yield Difference(kind, "", None, before, after, what)
    for slot in in_order(old & file.final) if what else ():
        yield Difference(kind, slot_path(slot), None, before, after, what)
    for slot in gained:
        yield Difference("A", slot_path(slot), None, None, after, Changed(0))
    for slot in lost:
        if slot[0].exists:
            yield Difference("D", slot_path(slot, is_old=True), None, before, None, Changed(0))


def _what(file: MergeFile) -> Changed:
    names = set(new_attributes(file))
    what = Changed(0)
    if file.is_brought or file.is_refilled or file.text is not None:
        what |= Changed.DATA
    if file.mtime_ns is not None or any(isinstance(name, str) for name in names):
        what |= Changed.ATTRIBUTES
    if any(isinstance(name, bytes) for name in names):
        what |= Changed.XATTRS
    return what


def _after(file: MergeFile) -> Seen:
    source = file.items[SOURCE]
    seen = _seen(source if file.is_refilled and source is not None else file.item)
    if file.text is not None:
        seen = replace(seen, size=len(file.text))
    attributes = file.attributes or {}
    if isinstance(mode := attributes.get("mode"), tuple):
        seen = replace(seen, mode=mode[0], uid=attributes["uid"], gid=attributes["gid"])
    return seen


def _seen(item: Item) -> Seen:
    one = item.node
    kind, mode = one.mode >> 12, stat.S_IMODE(one.mode)
    counts = one.size, one.generation, one.entries
    return Seen(item.view, one.inode, kind, *counts, mode, one.uid, one.gid, one.mtime_ns)
