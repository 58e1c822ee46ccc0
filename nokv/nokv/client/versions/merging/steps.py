"""Turn the merged tree into the steps that change the target, and the checks that they need."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from typing import Any, cast

from msgspec.structs import replace

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.file_conflicts import attributes_of
from nokv.client.versions.merging.identity import Attributes, MergeFile, Slot, in_order, path_of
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
from nokv.types.s3 import HIDDEN
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, At, Caller

_FILE = Aspect.DATA | Aspect.ATTRIBUTES


def new_attributes(file: MergeFile) -> Attributes:
    """Return the attributes that differ from those of the file's inode; None for a removed one."""
    if file.attributes is None:
        return {}
    own = attributes_of(file.item)
    names = sorted(own.keys() | file.attributes.keys(), key=repr)
    return {name: value for name in names if (value := file.attributes.get(name)) != own.get(name)}


def new_xattrs(file: MergeFile, contents: Contents) -> dict[bytes, bytes | None]:
    """Return the extended attributes to set; None for a removed one. Raises Missing."""
    other = file.items[TARGET if file.is_brought else SOURCE]
    found = {
        name: None if digest is None or other is None else contents.xattr(other, name)
        for name, digest in new_attributes(file).items()
        if isinstance(name, bytes)
    }
    for name, digest in () if file.is_brought else file.marks:
        if digest is None or other is None:
            found[name] = None
        elif (value := contents.readable_xattr(other, name)) or name == HIDDEN:
            found[name] = value
    return found


def depths(files: list[MergeFile]) -> dict[MergeFile, int]:
    """Return the depth of each directory of the merged tree.

    It is -1 inside a nested view that arrives as a clone, with all that the source has in it.
    """
    found: dict[MergeFile, int] = {}
    for file in files:
        way, above = [], file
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


def is_cloned(directory: MergeFile, depth: Mapping[MergeFile, int]) -> bool:
    """Whether the entries of a directory arrive with a clone."""
    return depth[directory] < 0 or (directory.is_brought and directory.item.is_view)


class Steps:
    """The steps of a merge, in an order in which each one is possible.

    Names are placed from the top down, so no directory ever moves below itself. A file that is in
    the way, and not removed yet, first moves to a temporary name.
    """

    def __init__(
        self,
        files: list[MergeFile],
        contents: Contents,
        caller: Caller,
        texts: At,
        views: Mapping[int, int],
    ) -> None:
        """Plan the steps.

        Args:
            files: the merged tree, whose `new_xattrs` are loaded.
            contents: has loaded these.
            caller: whose rights the steps have.
            texts: a directory that has each merged text under the number of its file.
            views: the views to change instead of those of the target.
        """
        self.steps: list[MergeStep] = []
        self.subjects: list[MergeFile] = []
        """The file that each step changes."""
        self._checks: dict[Check, None] = {}
        self.touches = Planned([], [])
        """Further steps, which give moved files the time of the merge."""
        self._contents, self._texts, self._views = contents, texts, views
        self._uid, self._groups = caller.uid, {caller.gid, *caller.groups}
        self._spare_holds = MERGE_HOLDS_MAX // 4
        self._depth = depths(files)
        self._guarded: set[MergeFile] = set()
        self._entries: dict[MergeFile, dict[bytes, MergeFile]] = {}
        """Directory -> name -> file, for the target's inodes after the steps so far."""
        self._spare: dict[MergeFile, list[Slot]] = {}
        """The names that an inode of the target has yet to lose."""
        self._brought: dict[MergeFile, At] = {}
        self._plan(files)

    @property
    def checks(self) -> tuple[Check, ...]:
        """The parts of the target that the steps depend on."""
        return tuple(self._checks)

    def _plan(self, files: list[MergeFile]) -> None:
        wanted: list[tuple[MergeFile, Slot]] = []
        for file in files:
            for directory, name in file.names[TARGET]:
                self._entries.setdefault(directory, {})[name] = file
        for file in files:
            self._unlock(file)
        for file in files:
            kept = frozenset() if file.is_brought else file.names[TARGET] & file.final
            added = [
                one for one in in_order(file.final - kept) if not is_cloned(one[0], self._depth)
            ]
            wanted += [(file, slot) for slot in added]
            spare = in_order(file.names[TARGET] - kept)
            if spare:
                self._drop(file, spare, 0 if file.is_brought else len(added), is_last=not kept)
        left = [slot[0] for file, spare in self._spare.items() if file.exists for slot in spare]
        if all(directory.exists for directory in left):  # a replacement meets quotas in each batch
            self._remove_trees()
        for file, slot in sorted(wanted, key=lambda one: self._depth[one[1][0]]):
            self._place(file, slot)
        self._remove_trees()
        present = [
            one for one in files if one in self._brought or (one.exists and not one.is_brought)
        ]
        for file in present:  # an update refuses these steps after a change of rights
            if file.text is not None:
                text = replace(self._texts, path=(b"%d" % file.number,))
                self._add(file, Refill(text, self._at(file), is_staged=True))
        for file in present:
            self._update(file)

    def _add(self, file: MergeFile, step: MergeStep) -> None:
        self.steps.append(step)
        self.subjects.append(file)

    def _at(self, file: MergeFile) -> At:
        """Return the address of a file. A new inode may get another number, so it needs a path."""
        return self._brought.get(file) or self._handle(file)

    def _handle(self, file: MergeFile) -> At:
        item = _target(file)
        return At(self._views.get(item.view, item.view), item.node.inode)

    # ------------------------------------------------------------ checks

    def _check(self, file: MergeFile, aspects: int) -> None:
        """Depend on a file of the target, on its names, and on those of its ancestors."""
        item = _target(file)
        if aspects:
            self._checks[Check(item.view, item.node.inode, int(aspects))] = None
        waiting = [file]
        while waiting:
            one = waiting.pop()
            if one not in self._guarded:
                self._guarded.add(one)
                for directory, name in in_order(one.names[TARGET]):
                    self._check_name(directory, name)
                    waiting.append(directory)

    def _check_name(self, directory: MergeFile, name: bytes) -> None:
        item = _target(directory)
        self._checks[Check(item.view, item.node.inode, name=name)] = None

    # ------------------------------------------------------------ names

    def _drop(self, file: MergeFile, spare: list[Slot], moving: int, *, is_last: bool) -> None:
        """Unlink the names of a file that do not move. Those in removed trees end with these."""
        if _target(file).is_directory:
            self._spare[file] = spare
            return
        self._spare[file] = spare[:moving]
        for directory, name in spare[moving:]:
            if directory.exists:
                self._check(file, _FILE if is_last and not moving else 0)
                self._add(file, Unlink(self._handle(directory), name))
                del self._entries[directory][name]

    def _place(self, file: MergeFile, slot: Slot) -> None:
        directory, name = slot
        parent = self._at(directory)
        if not directory.is_brought:
            self._check(directory, 0)
            self._check_name(directory, name)
        if (other := self._entries.get(directory, {}).get(name)) is not None:
            aside = directory, ASIDE_PREFIX + os.urandom(8).hex().encode()
            self._move(other, slot, aside)
            self._spare[other] = [aside if one == slot else one for one in self._spare[other]]
        if file.is_brought and file not in self._brought:
            source = file.item
            there, own_name = in_order(file.names[SOURCE] & {slot} or file.names[SOURCE])[0]
            origin = there.items[SOURCE]
            assert origin is not None, f"{source.key} has a name in a directory that is not there"
            is_rewritten = file.is_rewritten or file.items[TARGET] is not None
            self._add(file, Bring(origin.at, own_name, parent, name, is_rewritten))
            self._brought[file] = replace(parent, path=(*parent.path, name), follow=False)
            if file.items[TARGET] is not None:
                self._check(file, _FILE)
        elif parent.view != self._view_of_names(file):
            message = "{!r} would move across the border of a workspace that only the target has"
            hint = "move it there yourself, or leave it out with --ignore"
            raise CrossesView(message, path_of(file), hint=hint)
        elif self._spare.get(file):
            self._move(file, self._spare[file].pop(), slot)
        else:
            self._add(file, Link(self._at(file), parent, name))
            if not file.is_brought:
                self._check(file, 0)

    def _view_of_names(self, file: MergeFile) -> int:
        """Return the view in which a file can be renamed or linked."""
        if file.is_brought:
            return self._brought[file].view
        return self._handle(in_order(file.names[TARGET])[0][0]).view

    def _move(self, file: MergeFile, old: Slot, new: Slot) -> None:
        self._check(file, 0)
        flags = int(RenameFlag.NOREPLACE)
        self._add(file, Rename(self._handle(old[0]), old[1], self._at(new[0]), new[1], flags))
        del self._entries[old[0]][old[1]]
        self._entries.setdefault(new[0], {})[new[1]] = file

    def _remove_trees(self) -> None:
        """Remove the directories that end. Entries that move out must have left before."""
        for file, spare in self._spare.items():
            if spare and spare[0][0].exists and not file.exists:
                directory, name = slot = spare.pop()
                self._check(file, Aspect.TREE)
                self._remove_tree(file, slot)
                del self._entries[directory][name]

    def _remove_tree(self, top: MergeFile, slot: Slot) -> None:
        """Remove a directory at once if the caller owns it, otherwise entry by entry."""
        found, steps = [(top, slot)], list[tuple[MergeFile, MergeStep]]()
        for file, (directory, name) in found:  # the loop extends this list
            item, parent = _target(file), self._handle(directory)
            if not item.is_directory:
                steps.append((file, Unlink(parent, name)))
            elif self._uid in (0, item.node.uid):
                steps.append((file, RemoveTree(parent, name)))
            else:
                steps.append((file, Rmdir(parent, name)))
                found += [(one, (file, own)) for own, one in self._entries.get(file, {}).items()]
        for file, step in reversed(steps):
            self._add(file, step)

    # ------------------------------------------------------------ contents and attributes

    def _unlock(self, file: MergeFile) -> None:
        """Clear flags that the source has changed, because they forbid the other steps."""
        has_flags = file.exists and not file.is_brought and file.item.node.flags
        if has_flags and "flags" in new_attributes(file):
            self._add(file, SetAttr(self._handle(file), flags=0))

    def _touch(self, file: MergeFile) -> None:
        """Give a moved file its own contents again, if the caller may write it.

        A new mtime alone would look like a change to the next merge in the other direction.
        """
        node, at = file.item.node, self._at(file)
        bits = 0o060 if node.gid in self._groups else 0o006
        may_write = self._uid in (0, node.uid) or (node.mode & bits == bits and not node.acls[0])
        has_flags = node.flags or new_attributes(file).get("flags")
        holds = 2 + 2 * node.size // BLOCK_BYTES
        if stat.S_ISREG(node.mode) and may_write and not has_flags and holds <= self._spare_holds:
            self._spare_holds -= holds
            self.touches.steps.append(Refill(at, at, is_staged=True))
            self.touches.subjects.append(file)

    def _update(self, file: MergeFile) -> None:
        new, node, source = new_attributes(file), file.item.node, file.items[SOURCE]
        at, count, aspects = self._at(file), len(self.steps), 0
        if file.text is not None:
            aspects = Aspect.DATA
        elif file.is_refilled and source is not None:
            if "mode" in new and node.mode & ~source.node.mode & 0o044:
                # In an update, the caller must not be able to read the new contents meanwhile.
                self._add(file, SetAttr(at, mode=stat.S_IMODE(source.node.mode)))
            self._add(file, Refill(source.at, at))
        elif file.is_rewritten and not file.is_brought:
            self._touch(file)
        elif file.mtime_ns is not None and self._uid in (0, node.uid):
            self._add(file, SetAttr(at, mtime_ns=file.mtime_ns))
        if len(self.steps) > count:
            aspects = Aspect.DATA
        xattrs = new_xattrs(file, self._contents)
        fields: dict[str, Any] = {name: new[name] for name in ("uid", "gid") if name in new}
        if fields or "mode" in new:  # a new owner would clear the set-id bits
            assert file.attributes is not None
            mode, lists = cast("tuple[int, tuple[bytes, bytes]]", file.attributes["mode"])
            for name, old, value in zip((ACCESS_LIST, DEFAULT_LIST), node.acls, lists, strict=True):
                if old != value:
                    xattrs[name] = value or None
            fields["mode"] = None if node.target else mode
        for name, data in xattrs.items():
            self._add(file, RemoveXattr(at, name) if data is None else SetXattr(at, name, data))
        flags = new.get("flags", node.flags if file.is_brought else 0)
        if fields or flags:
            self._add(file, SetAttr(at, flags=cast("int", flags) or None, **fields))
        if (aspects or new or xattrs) and not file.is_brought:
            self._check(file, aspects | (Aspect.ATTRIBUTES if new or xattrs else 0))


def _target(file: MergeFile) -> Item:
    item = file.items[TARGET]
    assert item is not None, "a step needs an inode that the target lacks"
    return item
