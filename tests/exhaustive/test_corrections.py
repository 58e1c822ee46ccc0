"""Each correction of the obvious rules, switched off, is found: by a few steps of a few kinds."""

from __future__ import annotations

import pytest
from tests.exhaustive.explore import Disagreement, follow
from tests.machine.bugs import BUGS

PROGRAMS: dict[str, tuple[str, ...]] = {
    "pbefore": ("clone / /a/b",),
    "nlink": ("link /a/a /b", "clone /a /a/b"),
    "nested": ("clone /a /a/b", "clone / /b"),
    "whist": ("clone /a /b", "delete /b/a", "snapshot /b u", "publish /b/a"),
    "zombie": ("clone /a /b", "snapshot /b u", "delete tree /b", "reap", "reap"),
    "born": ("patch /a/a", "patch the tail of /a/a"),
    "patch": ("patch /a/a", "patch the tail of /a/a"),
    "hold": ("stretch /a/a", "append to /a/a", "stretch /a/a", "collect"),
    "compact": ("patch /a/a", "compact the first /a/a"),
    "flat": ("clone /a /b", "flatten"),
    "first_file": ("pack /a/a /a/b", "delete /a/a", "collect", "collect"),
    "repack_range": ("pack /a/a /a/b", "repack the first half"),
    "repack_removed": ("pack /a/a /a/b", "delete tree /a", "repack the first half"),
    "repack_pinned": ("pack /a/a /a/b", "snapshot /a t", "repack the second half"),
}
"""Correction -> the shortest program that finds it missing."""
REFUSED = {"repack_removed"}
"""The last step of these succeeds only without the correction."""


@pytest.mark.planted("state", "name", keep=True)
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_correction_that_is_switched_off_is_found(name: str) -> None:
    follow(PROGRAMS[name][: -1 if name in REFUSED else None])
    with BUGS[name].planted(), pytest.raises(Disagreement) as found:
        follow(PROGRAMS[name])
    assert found.value.program == PROGRAMS[name]
