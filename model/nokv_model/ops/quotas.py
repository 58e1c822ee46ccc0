"""Quotas: limits for what a directory may contain."""

from __future__ import annotations

from nokv.errors import NotPermitted, QuotaExceeded
from nokv.types.copies import SetQuota
from nokv.types.formats import NET_QUOTA_FORMAT
from nokv.types.results import Done
from nokv_model.core import access
from nokv_model.core.step import Step
from nokv_model.core.tree import NOBODY, Forest, Key

Usage = tuple[int, int]
"""(entries, bytes)."""


def set_quota(step: Step, op: SetQuota) -> Done:
    """Limit the entries and bytes below a directory."""
    directory = step.resolver.parent(op.at)
    if not access.is_root(step.caller):
        message = "quotas are root's to set"
        raise NotPermitted(message)
    has_changed = step.limited.get(directory.key) not in {None, step.forest.usage(directory)}
    if has_changed and any(directory.quota) and step.state.format >= NET_QUOTA_FORMAT:
        step.replaced_quotas.setdefault(directory.key, directory.quota)
    directory.quota = (op.entries, op.size_bytes)
    step.touch(directory)
    return Done()


def limited(forest: Forest) -> dict[Key, Usage]:
    """Return the usage of every directory with a quota outside the trash."""
    return {
        key: forest.usage(inode)
        for key, inode in forest.inodes.items()
        if any(inode.quota) and forest.owner_session(inode) != NOBODY
    }


def require_room(step: Step, before: dict[Key, Usage]) -> None:
    """Raise QuotaExceeded if the usage of a directory grew beyond its limit."""
    forest = step.forest
    for key, was in before.items():
        if key not in forest.inodes:
            continue
        directory = forest.inodes[key]
        now = forest.usage(directory)
        limits = step.replaced_quotas.get(key, directory.quota)
        for limit, old, new in zip(limits, was, now, strict=True):
            if limit and new > max(limit, old):
                message = f"below inode {directory.number} there would be {new}, over {limit}"
                raise QuotaExceeded(message)
