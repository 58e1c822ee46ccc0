"""The record of the refs that a copy has got from its owner.

It is a file in the copy's `.git`, so a rewind takes it back together with those refs. A command
that falsifies it harms only the refs of its own copy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from nokv.client.versions.git import layout

FILE: Final = b"nokv-given-refs"

REVIEWED: Final = layout.KEPT_REFS + b"/reviewed"
"""The name that the owner's branch has in a copy whose own branch has the same name."""


def to_give(owned: Mapping[bytes, bytes], branch: bytes) -> dict[bytes, bytes]:
    """Return the owner's refs by their names in the copy, without the work of other copies."""
    refs = {name: value for name, value in owned.items() if not layout.is_kept_ref(name)}
    if reviewed := refs.pop(b"refs/heads/" + branch, b""):
        refs[REVIEWED] = reviewed
    return refs


def encode(refs: Mapping[bytes, bytes]) -> bytes:
    """Return the contents of the file."""
    return b"".join(b"%b %b\n" % (value, name) for name, value in sorted(refs.items()))


def decode(data: bytes) -> dict[bytes, bytes]:
    """Return the ids by the names of their refs."""
    rows = (line.partition(b" ") for line in data.splitlines())
    return {name: value for value, _, name in rows}
