"""Turn the merged tree into the steps that change the target, and the checks that they need."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from typing import Any, cast

from msgspec.structs import replace

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.file_conflicts import attributes_of
from nokv.client.versions.merging.identity import Attributes, Slot, Thing, in_order, path_of
from nokv.client.versions.merging.staging import Planned
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.view_matching import SOURCE, TARGET
from nokv.errors import CrossesView
from nokv.types.commands import (
    Link,
    MergeStep,
    RemoveTree,
    RemoveXattr,
    Rename,
    RenameFlag,
    Rmdir,
    SetAttr,
    SetXattr,
    Unlink,
)
from nokv.types.limits import BLOCK_BYTES, MERGE_HOLDS_MAX
from nokv.types.merges import ASIDE_PREFIX, Aspect, Bring, Check, Refill
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, At, Caller

_FILE = Aspect.DATA | Aspect.ATTRIBUTES


def new_attributes(thing: Thing) -> Attributes:
    """Return the attributes that differ from those of the thing's inode; None for a removed one."""
    if thing.attributes is None:
        return {}
    own = attributes_of(thing.item)
    names = sorted(own.keys() | thing.attributes.keys(), key=repr)
    return {name: value for name in names if (value := thing.attributes.get(name)) != own.get(name)}


def new_xattrs(thing: Thing, contents: Contents) -> dict[bytes, bytes | None]:
    """Return the extended attributes to set; None for a removed one. Raises Missing."""
    other = thing.items[TARGET if thing.is_brought else SOURCE]
    return {
        name: None if digest is None or other is None else contents.xattr(other, name)
        for name, digest in new_attributes(thing).items()
        if isinstance(name, bytes)
    }


def depths(things: list[Thing]) -> dict[Thing, int]:
    """Return the depth of each directory of the merged tree.

    It is -1 inside a nested view that arrives as a clone, with all that the source has in it.
    """
    found: dict[Thing, int] = {}
    for thing in things:
        way, above = [], thing
        while above.exists and above.item.is_directory and above not in found:
            way.append(above)
            if not above.final:
                found[way.pop()] = 0
                break
            ((above, _),) = above.final
        for one in reversed(way):
            found[one] = -1 if is_cloned(above, found) else found[above] + 1
            above = one
    return found


def is_cloned(directory: Thing, depth: Mapping[Thing, int]) -> bool:
    """Whether the entries of a directory arrive with a clone."""
    return depth[directory] < 0 or (directory.is_brought and directory.item.is_view)


class Steps:
    """The steps of a merge, in an order in which each one is possible.

    Names are placed from the top down, so no directory ever moves below itself. A thing that is in
    the way, and not removed yet, first moves to a temporary name.
    """

    def __init__(
        self,
        things: list[Thing],
        contents: Contents,
        caller: Caller,
        texts: At,
        views: Mapping[int, int],
    ) -> None:
        """Plan the steps.

        Args:
            things: the merged tree, whose `new_xattrs` are loaded.
            contents: has loaded these.
            caller: whose rights the steps have.
            texts: a directory that has each merged text under the number of its thing.
            views: the views to change instead of those of the target.
        """
        self.steps: list[MergeStep] = []
        self.subjects: list[Thing] = []
        """What each step is about."""
        self._checks: dict[Check, None] = {}
        self.touches = Planned([], [])
        """Further steps, which give moved files the time of the merge."""
        self._contents, self._texts, self._views = contents, texts, views
        self._uid, self._groups = caller.uid, {caller.gid, *caller.groups}
        self._spare_holds = MERGE_HOLDS_MAX // 4
        self._depth = depths(things)
        self._guarded: set[Thing] = set()
        self._entries: dict[Thing, dict[bytes, Thing]] = {}
        """Directory -> name -> thing, for the target's inodes after the steps so far."""
        self._spare: dict[Thing, list[Slot]] = {}
        """The names that an inode of the target has yet to lose."""
        self._brought: dict[Thing, At] = {}
        self._plan(things)

    @property
    def checks(self) -> tuple[Check, ...]:
        """The parts of the target that the steps depend on."""
        return tuple(self._checks)

    def _plan(self, things: list[Thing]) -> None:
        wanted: list[tuple[Thing, Slot]] = []
        for thing in things:
            for directory, name in thing.names[TARGET]:
                self._entries.setdefault(directory, {})[name] = thing
        for thing in things:
            self._unlock(thing)
        for thing in things:
            kept = frozenset() if thing.is_brought else thing.names[TARGET] & thing.final
            added = [
                one for one in in_order(thing.final - kept) if not is_cloned(one[0], self._depth)
            ]
            wanted += [(thing, slot) for slot in added]
            spare = in_order(thing.names[TARGET] - kept)
            if spare:
                self._drop(thing, spare, 0 if thing.is_brought else len(added), is_last=not kept)
        left = [slot[0] for thing, spare in self._spare.items() if thing.exists for slot in spare]
        if all(directory.exists for directory in left):  # a replacement meets quotas in each batch
            self._remove_trees()
        for thing, slot in sorted(wanted, key=lambda one: self._depth[one[1][0]]):
            self._place(thing, slot)
        self._remove_trees()
        present = [
            one for one in things if one in self._brought or (one.exists and not one.is_brought)
        ]
        for thing in present:  # an update refuses these steps after a change of rights
            if thing.text is not None:
                text = replace(self._texts, path=(b"%d" % thing.number,))
                self._add(thing, Refill(text, self._at(thing), is_staged=True))
        for thing in present:
            self._update(thing)

    def _add(self, thing: Thing, step: MergeStep) -> None:
        self.steps.append(step)
        self.subjects.append(thing)

    def _at(self, thing: Thing) -> At:
        """Return the address of a thing. A new inode may get another number, so it needs a path."""
        return self._brought.get(thing) or self._handle(thing)

    def _handle(self, thing: Thing) -> At:
        item = _target(thing)
        return At(self._views.get(item.view, item.view), item.node.inode)

    # ------------------------------------------------------------ checks

    def _check(self, thing: Thing, aspects: int) -> None:
        """Depend on a thing of the target, on its names, and on those of its ancestors."""
        item = _target(thing)
        if aspects:
            self._checks[Check(item.view, item.node.inode, int(aspects))] = None
        waiting = [thing]
        while waiting:
            one = waiting.pop()
            if one not in self._guarded:
                self._guarded.add(one)
                for directory, name in in_order(one.names[TARGET]):
                    self._check_name(directory, name)
                    waiting.append(directory)

    def _check_name(self, directory: Thing, name: bytes) -> None:
        item = _target(directory)
        self._checks[Check(item.view, item.node.inode, name=name)] = None

    # ------------------------------------------------------------ names

    def _drop(self, thing: Thing, spare: list[Slot], moving: int, *, is_last: bool) -> None:
        """Unlink the names of a file that do not move. Those in removed trees end with these."""
        if _target(thing).is_directory:
            self._spare[thing] = spare
            return
        self._spare[thing] = spare[:moving]
        for directory, name in spare[moving:]:
            if directory.exists:
                self._check(thing, _FILE if is_last and not moving else 0)
                self._add(thing, Unlink(self._handle(directory), name))
                del self._entries[directory][name]

    def _place(self, thing: Thing, slot: Slot) -> None:
        directory, name = slot
        parent = self._at(directory)
        if not directory.is_brought:
            self._check(directory, 0)
            self._check_name(directory, name)
        if (other := self._entries.get(directory, {}).get(name)) is not None:
            aside = directory, ASIDE_PREFIX + os.urandom(8).hex().encode()
            self._move(other, slot, aside)
            self._spare[other] = [aside if one == slot else one for one in self._spare[other]]
        if thing.is_brought and thing not in self._brought:
            source = thing.item
            there, own_name = in_order(thing.names[SOURCE] & {slot} or thing.names[SOURCE])[0]
            origin = there.items[SOURCE]
            assert origin is not None, f"{source.key} has a name in a directory that is not there"
            is_rewritten = thing.is_rewritten or thing.items[TARGET] is not None
            self._add(thing, Bring(origin.at, own_name, parent, name, is_rewritten))
            self._brought[thing] = replace(parent, path=(*parent.path, name), follow=False)
            if thing.items[TARGET] is not None:
                self._check(thing, _FILE)
        elif parent.view != self._view_of_names(thing):
            message = "{!r} would move across the border of a workspace that only the target has"
            hint = "move it there yourself, or leave it out with --ignore"
            raise CrossesView(message, path_of(thing), hint=hint)
        elif self._spare.get(thing):
            self._move(thing, self._spare[thing].pop(), slot)
        else:
            self._add(thing, Link(self._at(thing), parent, name))
            if not thing.is_brought:
                self._check(thing, 0)

    def _view_of_names(self, thing: Thing) -> int:
        """Return the view in which a thing can be renamed or linked."""
        if thing.is_brought:
            return self._brought[thing].view
        return self._handle(in_order(thing.names[TARGET])[0][0]).view

    def _move(self, thing: Thing, old: Slot, new: Slot) -> None:
        self._check(thing, 0)
        flags = int(RenameFlag.NOREPLACE)
        self._add(thing, Rename(self._handle(old[0]), old[1], self._at(new[0]), new[1], flags))
        del self._entries[old[0]][old[1]]
        self._entries.setdefault(new[0], {})[new[1]] = thing

    def _remove_trees(self) -> None:
        """Remove the directories that end. What moves out of them must have left."""
        for thing, spare in self._spare.items():
            if spare and spare[0][0].exists and not thing.exists:
                directory, name = slot = spare.pop()
                self._check(thing, Aspect.TREE)
                self._remove_tree(thing, slot)
                del self._entries[directory][name]

    def _remove_tree(self, top: Thing, slot: Slot) -> None:
        """Remove a directory at once if the caller owns it, otherwise entry by entry."""
        found, steps = [(top, slot)], list[tuple[Thing, MergeStep]]()
        for thing, (directory, name) in found:  # the loop extends this list
            item, parent = _target(thing), self._handle(directory)
            if not item.is_directory:
                steps.append((thing, Unlink(parent, name)))
            elif self._uid in (0, item.node.uid):
                steps.append((thing, RemoveTree(parent, name)))
            else:
                steps.append((thing, Rmdir(parent, name)))
                found += [(one, (thing, own)) for own, one in self._entries.get(thing, {}).items()]
        for thing, step in reversed(steps):
            self._add(thing, step)

    # ------------------------------------------------------------ contents and attributes

    def _unlock(self, thing: Thing) -> None:
        """Clear flags that the source has changed, because they forbid the other steps."""
        has_flags = thing.exists and not thing.is_brought and thing.item.node.flags
        if has_flags and "flags" in new_attributes(thing):
            self._add(thing, SetAttr(self._handle(thing), flags=0))

    def _touch(self, thing: Thing) -> None:
        """Give a moved file its own contents again, if the caller may write it.

        A new mtime alone would look like a change to the next merge in the other direction.
        """
        node, at = thing.item.node, self._at(thing)
        bits = 0o060 if node.gid in self._groups else 0o006
        may_write = self._uid in (0, node.uid) or (node.mode & bits == bits and not node.acls[0])
        has_flags = node.flags or new_attributes(thing).get("flags")
        holds = 2 + 2 * node.size // BLOCK_BYTES
        if stat.S_ISREG(node.mode) and may_write and not has_flags and holds <= self._spare_holds:
            self._spare_holds -= holds
            self.touches.steps.append(Refill(at, at, is_staged=True))
            self.touches.subjects.append(thing)

    def _update(self, thing: Thing) -> None:
        new, node, source = new_attributes(thing), thing.item.node, thing.items[SOURCE]
        at, count, aspects = self._at(thing), len(self.steps), 0
        if thing.text is not None:
            aspects = Aspect.DATA
        elif thing.is_refilled and source is not None:
            if "mode" in new and node.mode & ~source.node.mode & 0o044:
                # In an update, the caller must not be able to read the new contents meanwhile.
                self._add(thing, SetAttr(at, mode=stat.S_IMODE(source.node.mode)))
            self._add(thing, Refill(source.at, at))
        elif thing.is_rewritten and not thing.is_brought:
            self._touch(thing)
        elif thing.mtime_ns is not None and self._uid in (0, node.uid):
            self._add(thing, SetAttr(at, mtime_ns=thing.mtime_ns))
        if len(self.steps) > count:
            aspects = Aspect.DATA
        xattrs = new_xattrs(thing, self._contents)
        fields: dict[str, Any] = {name: new[name] for name in ("uid", "gid") if name in new}
        if fields or "mode" in new:  # a new owner would clear the set-id bits
            assert thing.attributes is not None
            mode, lists = cast("tuple[int, tuple[bytes, bytes]]", thing.attributes["mode"])
            for name, old, value in zip((ACCESS_LIST, DEFAULT_LIST), node.acls, lists, strict=True):
                if old != value:
                    xattrs[name] = value or None
            fields["mode"] = None if node.target else mode
        for name, data in xattrs.items():
            self._add(thing, RemoveXattr(at, name) if data is None else SetXattr(at, name, data))
        flags = new.get("flags", node.flags if thing.is_brought else 0)
        if fields or flags:
            self._add(thing, SetAttr(at, flags=cast("int", flags) or None, **fields))
        if (aspects or new) and not thing.is_brought:
            self._check(thing, aspects | (Aspect.ATTRIBUTES if new else 0))


def _target(thing: Thing) -> Item:
    item = thing.items[TARGET]
    assert item is not None, "a step needs an inode that the target lacks"
    return item
