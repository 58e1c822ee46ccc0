"""The limits made small in the model and in the state machine alike, so that they are met."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

# Not LINK_MAX: whether names in a removed tree count before the reaper comes by is open.
# Not PINS_MAX and VIEW_DEPTH_MAX: which origins the views depend on, and so pin, is open.
SMALL = {
    "ATOMIC_MAX": 2,
    "BULK_NAMES_MAX": 2,
    "CHUNKS_A_STEP": 1,
    "DEPTH_MAX": 3,
    "EXTENTS_PER_CHUNK_MAX": 4,
    "LEASES_MAX": 2,
    "LOG_RECORDS_MAX": 2,
    "MERGED_INLINE_BYTES_MAX": 5_000,
    "NESTED_VIEWS_MAX": 2,
    "PINS_PER_SESSION_MAX": 3,
    "PLACED_MAX": 2,
    "PREDICATES_MAX": 1,
    "RESULT_WINDOW": 8,
    "SNAPSHOTS_MAX": 3,
    "SNAPSHOTS_PER_MAKER_MAX": 2,
    "SOURCES_MAX": 2,
    "STAGES_MAX": 2,
    "SYMLINK_HOPS_MAX": 2,
    "TRUNCATE_CHUNKS_MAX": 1,
    "UPLOAD_WINDOW": 12,
    "XATTR_LIST_BYTES_MAX": 17,
}

FOR_MERGES = SMALL | {
    "IGNORED_BYTES_MAX": 8,
    "MERGE_CHECKS_MAX": 3,
    "MERGE_HOLDS_MAX": 5,
    "MERGE_STEPS_MAX": 7,
    "SNAPSHOTS_MAX": 12,
    "SNAPSHOTS_PER_MAKER_MAX": 6,
    "UNDOS_MAX": 3,
    "UNDOS_PER_USER_MAX": 2,
}
"""A merge needs four snapshots."""


@contextmanager
def small_limits(limits: Mapping[str, int] = SMALL) -> Iterator[None]:
    """Set every limit wherever the two sides have imported it, and put it back."""
    changed = []
    for name, module in list(sys.modules.items()):
        if name.startswith(("nokv.state.", "nokv_model.")):
            for limit in limits.keys() & vars(module).keys():
                changed.append((module, limit, getattr(module, limit)))
                setattr(module, limit, limits[limit])
    places = {limit for _, limit, _ in changed}
    assert places == set(limits), f"limits that nothing uses: {set(limits) - places}"
    try:
        yield
    finally:
        for module, limit, value in changed:
            setattr(module, limit, value)
