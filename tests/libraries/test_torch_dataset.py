"""`nokv.torch.Dataset`."""

import pytest
import torch.distributed as dist
from tests.libraries.ranks import on_ranks
from torch.utils.data import DataLoader

import nokv
from nokv.errors import SnapshotGone
from nokv.torch import Checkpoints, Dataset

pytestmark = pytest.mark.cluster

FILES = {
    f"{label}/{n}.jpg": label.encode() * 1000 * n for label in ("cat", "dog") for n in range(5)
}


@pytest.fixture
def fs(top):
    with nokv.connect_sync() as found:
        found.workspaces.create(top)
        found.publish(top, FILES | {"README": b""}, "merge")
        yield found


@pytest.mark.parametrize("start", ["fork", "spawn"])
def test_workers_read_one_snapshot(fs, top, start):
    data = Dataset(top, pattern="*.jpg")
    fs.remove_tree(f"{top}/cat")
    loader = DataLoader(data, 3, num_workers=2, multiprocessing_context=start)
    assert [one for batch in loader for one in zip(*batch, strict=True)] == list(FILES.items())
    assert Dataset(f"{top}/cat", data.snapshot, transform=lambda one: one.path)[-1] == "4.jpg"


@pytest.mark.parametrize("is_early", [False, True])
def test_ranks_share_the_snapshot(fs, top, is_early):
    made = []

    def make(rank):
        fs.write_text(f"{top}/rank-{rank}", "")
        made.append(Dataset(top))

    def work(rank):
        for turn in range(2):
            if turn == rank and not is_early:
                make(rank)
            dist.barrier()
        return len(made[0]), made[0].snapshot

    first, second = on_ranks(2, work, before=make if is_early else id)
    assert first == second


def test_a_resumed_job_reads_the_same_files_or_raises(fs, top):
    run, first = Checkpoints(f"{top}-run"), Dataset(top)
    run.save({"data": first}, 1)
    fs.remove_tree(f"{top}/dog")
    resumed = Dataset(top)
    assert len(resumed) == 6
    run.load({"data": resumed})
    assert dict(resumed.__getitems__(range(len(resumed)))) == FILES | {"README": b""}
    fs.snapshots.delete(first.snapshot)
    with pytest.raises(SnapshotGone):
        run.load({"data": Dataset(top)})
