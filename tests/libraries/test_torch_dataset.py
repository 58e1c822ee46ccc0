"""`nokv.torch.Dataset`."""

import copy
import json
import pickle

import pytest
import torch.distributed as dist
from tests.libraries.ranks import on_ranks
from torch.utils.data import ConcatDataset, DataLoader, DistributedSampler, Subset, random_split

import nokv
from nokv.errors import InvalidArgument, NotFound, SnapshotGone
from nokv.torch import Checkpoints, Dataset
from nokv.torch.dataset import record_datasets, restore_datasets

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
    restore_datasets([])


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


@pytest.mark.usefixtures("fs")
def test_a_program_may_change_the_paths(top):
    data = Dataset(top, pattern="cat/*")
    assert b"4.jpg" not in pickle.dumps(data)
    data.paths.reverse()
    data.paths = [*data.paths[:2], "dog/3.jpg"]
    assert list(data) == [(one, FILES[one]) for one in ("cat/4.jpg", "cat/3.jpg", "dog/3.jpg")]


def recorded(*_datasets):
    return json.loads(json.dumps(record_datasets()))


def test_hooks_restore_wrapped_copied_and_later_datasets(fs, top):
    records = recorded(Dataset(top), Dataset(f"{top}/cat"), Dataset(f"{top}/dog"))
    fs.publish(top, {"cat/0.gif": b"", "dog/0.gif": b""}, "merge")
    fs.snapshots.create(top, name=top[1:])
    named, loader = Dataset(top, top[1:]), DataLoader(Dataset(top), shuffle=True)
    part = copy.deepcopy(Subset(Dataset(f"{top}/cat", loader.dataset.snapshot), [0]))
    restore_datasets(records)
    assert (len(named), len(list(loader)), part[0].path) == (13, 11, "0.jpg")
    restore_datasets(recorded())
    later = Dataset(f"{top}/dog")
    assert len(Dataset(f"{top}/dog")) == len(later) == 5
    recorded(later)
    assert len(Dataset(f"{top}/dog")) == 6


def test_hooks_restore_two_versions_of_a_directory(fs, top):
    records = recorded(Dataset(top), fs.remove(f"{top}/README"), Dataset(top))
    both = Dataset(top), Dataset(top)
    restore_datasets(records)
    assert list(map(len, both)) == [11, 10]


@pytest.mark.parametrize(
    ("use", "harmless", "harmful"),
    [
        (lambda data: random_split(data, [0.5, 0.5]), "cat/1.jpg", "new.jpg"),
        (lambda data: ConcatDataset([data]), "cat/1.jpg", "new.jpg"),
        (lambda data: DistributedSampler(data, 2, 0), "cat/1.jpg", "new.jpg"),
        (lambda data: data.paths, "cat/1.jpg", "new.jpg"),
        (list, "README", "cat/1.jpg"),
    ],
)
def test_hooks_refuse_if_the_job_has_used_other_files(fs, top, use, harmless, harmful):
    records = recorded(Dataset(top, pattern="*.jpg"))

    def resume(changed):
        restore_datasets([])
        fs.write_text(f"{top}/{changed}", "new")
        use(data := Dataset(top, pattern="*.jpg"))
        restore_datasets(records)
        return dict(list(data))

    assert resume(harmless) == FILES
    with pytest.raises(InvalidArgument):
        resume(harmful)


@pytest.mark.parametrize("name", ["cat", "lion"])
@pytest.mark.parametrize("is_hook", [False, True])
def test_a_renamed_directory_is_restored(fs, top, name, is_hook):
    state, records = Dataset(f"{top}/cat").state_dict(), recorded(Dataset(f"{top}/cat"))
    fs.remove(f"{top}/cat/4.jpg")
    fs.rename(f"{top}/cat", f"{top}/lion")
    with pytest.raises(NotFound):
        Dataset(f"{top}/typo")
    with pytest.raises(NotFound):
        len(Dataset(f"{top}/cat"))
    DataLoader(data := Dataset(f"{top}/{name}"), shuffle=True)
    assert data.state_dict().keys() == state.keys()
    restore_datasets(records) if is_hook else data.load_state_dict(state)
    assert data[4] == ("4.jpg", FILES["cat/4.jpg"])


@pytest.mark.usefixtures("fs")
def test_the_objects_of_a_process_share_a_client(top, nokv_cluster, monkeypatch):
    def sessions(_=0):
        clients = run.fs, Checkpoints(top).fs, pickle.loads(pickle.dumps(run.fs))
        return {one.session_id() for one in clients}

    for _ in range(5):  # each finds its predecessor closing
        assert len(Dataset(top)) == 11
    run, data = Checkpoints(top), Dataset(top)
    run.fs.close()
    assert data[0].path == "README"
    (parent,), ((child,),) = sessions(), on_ranks(1, sessions)
    assert parent != child
    monkeypatch.setenv("NOKV_TOKEN", nokv_cluster.folder.token)
    assert len(sessions()) == 2


class Upper(Dataset):
    def __getitem__(self, index):
        return self._read(index).upper()

    def _read(self, index):
        return super().__getitem__(index)


class Batched(Dataset):
    def __getitems__(self, indices):
        return [f"{one}b" for one in super().__getitems__(indices)]


class Both(Upper, Batched):
    pass


class Clips(Dataset):
    def __getitem__(self, index):
        return "".join(self.__getitems__([index, index]))


@pytest.mark.usefixtures("fs")
@pytest.mark.parametrize(
    ("kind", "item"), [(Upper, "C"), (Batched, "cb"), (Both, "CB"), (Clips, "cc")]
)
def test_a_loader_gets_the_items_of_a_subclass(top, kind, item):
    data = kind(top, pattern="cat/*", transform=lambda one: one.path[0])
    assert next(iter(DataLoader(Subset(data, [0, 1]), 2))) == [data[0], data[1]] == [item] * 2


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "select", [lambda data: data.paths.pop(0), lambda data: setattr(data, "paths", data.paths[1:])]
)
def test_a_load_keeps_the_selected_files_or_refuses(fs, top, select):
    def resume(added, use):
        fs.write_text(f"{top}/{added}", "")
        use(data := Dataset(top, pattern="*.jpg"))
        run.load({"data": data})
        return [one.path for one in data]

    (run := Checkpoints(f"{top}-run")).save({"data": Dataset(top, pattern="*.jpg")}, 1)
    assert resume("README", select) == [*FILES][1:]
    assert resume("README", len) == resume("new.jpg", id) == [*FILES]
    with pytest.raises(InvalidArgument):
        resume("new.jpg", select)
    for use in len, lambda data: data.paths:
        with pytest.warns(UserWarning, match=top):
            assert resume("new.jpg", use) == [*FILES]


def test_ranks_that_agree_late_keep_the_selected_files(fs, top):
    def make(rank):
        fs.write_text(f"{top}/rank-{rank}", "")
        made.append(data := Dataset(top, pattern="*.jpg"))
        data.paths = data.paths[:3]

    made = []
    assert on_ranks(2, lambda _: len(made[0]), before=make) == [3, 3]


@pytest.mark.filterwarnings("error")
def test_missing_files_give_a_warning(fs, top):
    fs.symlink("../dog", f"{top}/cat/linked")
    fs.snapshots.create(top, name := top[1:])
    url = f"nokv:///.nokv/snapshots/{name}/cat"
    with pytest.warns(UserWarning, match="linked"):
        assert len(Dataset(url, pattern="*.jpg")) == 5
    assert Dataset(url, follow_links=True)[-1] == ("linked/4.jpg", FILES["dog/4.jpg"])
    with pytest.warns(UserWarning, match="png"):
        assert not Dataset(top, pattern="dog/*.{jpg,png}")
