"""Decide whether HEAD, refs and index of the target can follow the source."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from nokv.client.paths import decode_name
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import HEAD, Checkout, resolve

Refs = dict[bytes, bytes]


class Sides(NamedTuple):
    """One repository in the three states."""

    base: Checkout
    source: Checkout
    target: Checkout

    def unsupported(self, *, is_trusted: bool) -> str:
        """Return why objects and refs cannot be added to the target, or nothing."""
        base, source, target = self
        if reason := unsupported_format(target) or (
            is_trusted and source.is_repository and unsupported_format(source)
        ):
            return reason
        if source.form != target.form or b"reftable" in source.entries:
            return "the two sides have different formats"
        if source.shallow not in (base.shallow, target.shallow):
            return "its shallow history has changed"
        return ""

    def moves_checkout(self) -> bool:
        """Return whether following would change what `git status` compares."""
        base, source, target = self
        head = {HEAD: target.refs.get(HEAD, b"")}
        return (
            not source.has_head_of(base)
            or resolve(base.refs | head) != resolve(source.refs | head)
            or source.unfinished != base.unfinished
            or not source.has_index_of(base)
        )

    def merged_refs(self, arrives: Callable[[bytes], bool]) -> Refs:
        """Return the refs that the target has if the files at some paths are merged."""
        base, source, target = self
        is_repacked = source.packed != base.packed and arrives(b"packed-refs")
        changed = [name for name in _changed(base.loose, source.loose) if arrives(name)]
        loose = target.loose | {name: source.loose.get(name, b"") for name in changed}
        packed = source.packed if is_repacked else target.packed
        return packed | {name: value for name, value in loose.items() if value}

    def obstacle(self, arrives: Callable[[bytes], bool], *, is_trusted: bool) -> str:
        """Return why the target cannot follow; nothing if only conflicts of files are left."""
        base, source, target = self
        changed = _changed(base.refs, source.refs)
        if (source.is_locked or target.is_locked) and (changed or self.moves_checkout()):
            return "git has left a lock file, or is still running"
        if source.is_damaged:
            return "a ref of the source is damaged"
        if target.unfinished != base.unfinished or (
            not is_trusted and (source.unfinished or target.unfinished)
        ):
            return "a merge or rebase is unfinished"
        if not is_trusted and any(name.startswith(b"refs/replace/") for name in changed):
            return "the source has replaced objects"
        merged = self.merged_refs(arrives)
        is_same = target.has_head_of(base) and resolve(merged) == resolve(source.refs)
        if not (is_same and target.has_index_of(base)) and self.moves_checkout():
            return "the target has other commits or staged changes"
        if changed & (target.busy_branches() - (base.busy_branches() if is_trusted else set())):
            return "a worktree of the target uses a changed branch"
        clash = self._clash(changed, merged)
        return clash and f"both sides have changed or packed {clash}"

    def _clash(self, changed: set[bytes], merged: Refs) -> str:
        """Return a ref for which a merge of files does not keep the changes of both sides."""
        base, source, target = (one.refs for one in self)
        wanted = target | {name: source.get(name, b"") for name in changed}
        wrong = _changed({name: value for name, value in wanted.items() if value}, merged)
        wrong |= changed & _changed(base, target) & _changed(source, target)
        for name in merged:  # with packed refs, `a` and `a/b` do not conflict as files
            above = name
            while above := above.rpartition(b"/")[0]:
                if above in merged:
                    wrong.add(above)
        shared = (one for one in wrong if one.startswith(b"refs/") and not layout.is_kept_ref(one))
        return decode_name(min(shared, default=b""))


def unsupported_format(one: Checkout) -> str:
    """Return why the objects and refs of one side cannot all be read, or nothing."""
    if not one.is_repository:
        return "the target has no valid one"
    if b"reftable" in one.entries:
        return "its refs are in a reftable (to change that: git refs migrate --ref-format=files)"
    return (
        "it has alternates, or is a partial clone"
        if one.has_alternates or one.is_partial_clone
        else ""
    )


def _changed(old: Refs, new: Refs) -> set[bytes]:
    return {name for name, _ in old.items() ^ new.items()}
