"""Features that meet agree with a tree in memory, unless a bug is planted between them."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from tests.merging.machine import SEEN
from tests.merging.together.running import run
from tests.unit.rules import edited

from nokv.agent.index.store import Store
from nokv.client.files.kept_rights import rights_ops
from nokv.client.versions.merging.file_conflicts import attributes_of
from nokv.gateway.namespace.changes import Target
from nokv.state.ops.merging.merge_locks import need_unchanged_locked
from nokv.state.ops.merging.merge_steps import _Copier
from nokv.state.ops.prune import prune
from nokv.state.ops.views.nested_views import after_accept
from nokv.state.views.inode_numbers import take_number
from nokv.state.views.lifecycle import plan_copy
from nokv.testing.s3server import S3Server

pytestmark = [
    pytest.mark.s3,
    pytest.mark.allow_logs("a transaction has stored nothing"),
    pytest.mark.filterwarnings("ignore:.*may need their source"),
]

BUGS = {
    "returning inode number": (
        (take_number, "ctx.counters.format < SAFE_MERGE_FORMAT", "True"),
        "returning inode number",
        14,
    ),
    "accept damages an import": (
        (after_accept, "move_cloned(ctx, was, number)", "pass"),
        "is damaged",
        12,
    ),
    "lost mark incomplete": (
        (plan_copy, "if inherits or moved", "if moved"),
        'the mark "incomplete" differs',
        10,
    ),
    "merge without an event": (
        (_Copier._make, "ctx.emit(", "(lambda *_, **__: 0)("),
        "the replay of the events differs",
        16,
    ),
    "index keeps a removed name": (
        (Store._unname, "row is not None", "False"),
        "the index differs",
        17,
    ),
    "merge ignores locks": (
        (need_unchanged_locked, "in changed if not one.cached", "in changed if False"),
        "a locked file has changed",
        15,
    ),
}
"""The edit that plants a bug, the failure that it must cause, and a seed that finds it."""
UNUSED = "_is_unused(ctx, found, parent, xattrs)"
DOOR_BUGS = {
    "PUT opens a file": (
        (Target.plan, "await self._can_keep_inode()", "False"),
        (rights_ops, "_list_for(caller, old, acl)", "_list_for(caller, old, b'')"),
        "access has widened",
        5,
    ),
    "DELETE ends a schedule": (
        (prune, UNUSED, f"(has_schedule(ctx.txn, found) or {UNUSED})"),
        "has lost its schedule",
        11,
    ),
    "DELETE of a marker drops a quota": (
        (prune, UNUSED, f"(op.deletes_marker and ctx.usage(view, ino).entries_max or {UNUSED})"),
        "has lost its quota",
        1,
    ),
    "DELETE creates a key": (
        (prune, "is_empty and HIDDEN not in xattrs", "False"),
        "a DELETE has (created|deleted) the keys",
        0,
    ),
    "marks of S3 conflict": (
        (attributes_of, " if name not in MARKS", ""),
        "merges only through the SDK",
        7,
    ),
}
HUNTED_SEEDS = 60
"""After a change of the machine, the search goes on with the following seeds."""


def test_a_few_examples_agree_with_a_tree_in_memory(s3: S3Server) -> None:
    SEEN.clear()
    run(s3, 12, examples=4, sdk_only=True)
    wanted = "alice", "bob", "token", "merge", "refresh", "write-back dies"
    assert all(SEEN[outcome] for outcome in wanted), SEEN


@pytest.mark.more
def test_a_few_examples_with_the_gateway_and_fsspec(s3: S3Server) -> None:
    SEEN.clear()
    run(s3, 11, examples=2)
    assert all(SEEN[outcome] for outcome in ("S3", "fsspec", "twins")), SEEN


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.seeds(4)
def test_features_agree_with_a_tree_in_memory(s3: S3Server, seed: int) -> None:
    run(s3, seed)


@pytest.mark.timeout(1800)
@pytest.mark.planted("together", "name")
@pytest.mark.parametrize("name", BUGS | DOOR_BUGS)
def test_the_machine_finds_a_planted_bug(s3: S3Server, name: str) -> None:
    *edits, failure, first = (BUGS | DOOR_BUGS)[name]

    def hunt() -> None:
        for seed in range(first, first + HUNTED_SEEDS):
            print(f"{name}: seed {seed}")
            run(s3, seed, sdk_only=name in BUGS)

    with ExitStack() as stack:
        for edit in edits:
            stack.enter_context(edited(*edit))
        with pytest.raises(AssertionError, match=failure):
            hunt()
