"""Find the lifecycle rules of a bucket that would harm a volume."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from nokv.objects.interface import OBJECT_BYTES_MAX

Rule = Mapping[str, Any]
"""A rule as botocore returns it."""

ARCHIVES: Final = frozenset({"GLACIER", "DEEP_ARCHIVE"})
READABLE: Final = frozenset({"STANDARD_IA", "ONEZONE_IA", "GLACIER_IR"})
"""The storage classes whose objects can always be read at once."""


def applies(rule: Rule, prefixes: Sequence[str]) -> bool:
    """Return whether a rule can match an object below one of the prefixes. Ours have no tags."""
    given = rule.get("Filter", {})
    given = {**rule, **given, **given.get("And", {})}
    if rule.get("Status") != "Enabled" or given.get("Tag") or given.get("Tags"):
        return False
    start = given.get("Prefix", "")
    overlaps = any(one.startswith(start) or start.startswith(one) for one in prefixes)
    return overlaps and given.get("ObjectSizeGreaterThan", 0) < OBJECT_BYTES_MAX


def deletes(rule: Rule) -> bool:
    """Return whether a rule deletes current objects."""
    expiration = rule.get("Expiration", {})
    return bool(expiration.get("Days") or expiration.get("Date"))


def classes(rule: Rule) -> set[str]:
    """Return the storage classes to which a rule moves current objects."""
    return {one["StorageClass"] for one in rule.get("Transitions", ()) if one.get("StorageClass")}
