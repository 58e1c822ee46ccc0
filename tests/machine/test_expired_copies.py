"""Model and state machine agree on the first state of a private copy that expires and returns."""

from __future__ import annotations

import random

import pytest
from tests.machine.test_found import ALICE, Shard
from tests.machine.world import ROOT, internal

from nokv.state.views.snapshots import snapshots_of
from nokv.types import commands as c
from nokv.types.formats import STATE_FORMAT
from nokv.types.trash import RestoreTrash, Trash
from nokv.types.values import At
from nokv.types.views import Clone, ExpireSnapshots, SnapshotCreate


@pytest.mark.parametrize("seeds", [8, pytest.param(200, marks=pytest.mark.long)])
def test_a_copy_expires_and_returns(seeds: int) -> None:
    assert 0 < sum(returns(random.Random(seed)) for seed in range(seeds)) < seeds


def returns(rng: random.Random) -> bool:
    def mostly(usual, *others):
        return rng.choice([usual] * 6 + [*others])

    shard, top, other = Shard(), At(), At(path=(b"d",))
    shard.world.apply([internal(c.RaiseFormat(mostly(STATE_FORMAT, 25, 30)))])
    shard.do(c.Mkdir(top, b"d", 0o777), Clone(other, top, b"a"))
    name = mostly("run-0-a", "run-1-a", "run-0-b")
    shard.send(SnapshotCreate(At(path=(b"a",)), name, b"/d", 10**9), mostly(ROOT, ALICE))
    if rng.random() < 0.5:  # otherwise it is discarded
        shard.world.apply([internal(ExpireSnapshots(9))], cluster_step=2 * 10**9)
    entry = shard.do(Trash(top, b"a")).value
    shard.send(SnapshotCreate(other, mostly("free", "run-0-a"), b"/d", 10**18), ROOT)
    shard.world.apply([internal(c.Reap(9))], cluster_step=mostly(1, 10**16))
    place = mostly(None, top, other), mostly(b"", b"b", b"no name")
    shard.do(RestoreTrash(entry.view, entry.trash, *place))
    ours, model = (
        {name: (one.until_cluster_ns, one.automatic) for name, one in rows}
        for rows in (
            snapshots_of(shard.world.machine._txn.present),
            shard.world.model.state.snapshots.items(),
        )
    )
    assert ours == model
    return ours.keys() == {"free", "run-0-a"}
