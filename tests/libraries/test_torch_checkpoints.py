"""`nokv.torch.Checkpoints`, and the writer and reader below it."""

import gc
import io
import sys
import threading
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from tests.libraries import states
from tests.libraries.ranks import KILLED, die, on_ranks
from tests.posix.conftest import Namespace
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh

import nokv
from nokv.errors import InvalidArgument, NotEmpty, NotFound, PermissionDenied, QuotaExceeded, Stale
from nokv.objects.transfer.upload import UploadAttempt
from nokv.torch import Checkpoints, StorageReader, StorageWriter, checkpoints, saving
from nokv.torch.files.in_place import load_in_place

pytestmark = pytest.mark.cluster


@pytest.fixture
def fs(nokv_cluster, top):
    with nokv.connect_sync(token=nokv_cluster.folder.token) as found:
        found.workspaces.create(top, 0o777)
        yield found


@pytest.fixture
def uploaded(monkeypatch):
    """The sizes of the objects that this process stores."""
    sizes, begin = [], UploadAttempt.begin_put
    monkeypatch.setattr(UploadAttempt, "begin_put", lambda *a: sizes.append(len(a[3])) or begin(*a))
    return sizes


def weights(step):
    torch.manual_seed(0)
    return {f"w{n}": torch.randn(300, 500) + step * (n == 7) for n in range(20)}


def sharded(state, axis):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    return {key: distribute_tensor(one, mesh, [Shard(axis)]) for key, one in state.items()}


def assert_equal(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0, equal_nan=True)


def assert_latest(top, step):
    state = {key: torch.zeros_like(one) for key, one in weights(0).items()}
    assert Checkpoints(top).load(state) == step
    assert_equal(state, weights(step))


def test_all_kinds_of_values_return(top):
    base = torch.arange(60_000.0)
    tensors = {
        "view": base[7:50_007],
        "flat": base,
        "same bytes": base.view(200, 300),
        "other type": base.view(torch.int32),
        "transposed": base.view(200, 300).T,
        "equal": base.clone(),
        "half": base.bfloat16(),
        "bool": base > 9,
        "empty": torch.empty(0, 3),
        "scalar": torch.tensor(1.5),
        "complex": base * 1j,
        "conjugate": (base * 1j).conj(),
        "parameter": torch.nn.Parameter(base + 1),
        "large": torch.arange(20_000_000, dtype=torch.int32),
    }
    run = Checkpoints(f"nokv://{top}/new/run/")
    assert (run.load({}), run.latest(), run.best("loss"), run.steps()) == (None, None, None, [])
    for step in range(2):
        run.save({"t": tensors, "n": step, "more": {"list": [1, "a"]}}, torch.tensor(step))
        empty = {key: torch.zeros(one.shape, dtype=one.dtype) for key, one in tensors.items()}
        state = {"t": empty, "n": -1, "more": {"list": []}}
        assert run.load(state) == step
        assert_equal(state.pop("t"), tensors)
        assert state == {"n": step, "more": {"list": [1, "a"]}}


def test_nested_objects_and_plain_values_return_exactly(top):
    def make():
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.Adam(model.parameters())
        scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2])
        return model, optimizer, scheduler, {"all": {"m": [model], "o": (optimizer, scheduler)}}

    plain = {"numbers": {1: 2, "3": {}, 4: {5: 6}}, "history": [{"a": 1}, {}, {"a": 2}], "e": {}}
    run, (model, optimizer, scheduler, state) = Checkpoints(top), make()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    scheduler.step()
    state |= plain | {"lazy": {"w": torch.ones(3)}, "raw": optimizer.state_dict()}
    for step in range(2):
        run.save(state, step)
        *new, state = make()
        state |= {"numbers": {1: 0, 9: 9}, "history": [{"a": 0}], "e": {1: 1}, "lazy": {}}
        state["raw"] = new[1].state_dict()
        run.load(state)
        assert {key: state[key] for key in plain} == plain
        assert_equal(state["lazy"], {"w": torch.ones(3)})
        assert_equal(new[0].state_dict(), model.state_dict())
        for loaded in (new[1].state_dict(), state["raw"]):
            assert_equal(loaded["state"], optimizer.state_dict()["state"])
        assert new[2].state_dict() == scheduler.state_dict()
    for missing in (model, {"a": 1}, 0):
        with pytest.raises(RuntimeError):
            run.load({"missing": missing})
    with pytest.raises(InvalidArgument):
        run.save({}, 9)


def test_a_save_that_outlives_its_group_commits_all_or_nothing(top):
    def work(rank):
        ended, state = threading.Event(), {f"w{rank}": torch.ones(2)}
        save, writer = saving.save, StorageWriter(f"{top}/step-2")
        saving.save = lambda *args: ended.wait() and save(*args)
        background = Checkpoints(top).async_save(state, 1)
        dist.destroy_process_group()
        ended.set()
        with pytest.raises((InvalidArgument, dcp.CheckpointException)):
            dcp.save(state, storage_writer=writer)
        return background.exception()

    assert on_ranks(2, work) == [None] * 2
    assert Checkpoints(top).load({"w0": None, "w1": None}) == 1


def test_steps_and_retention(fs, top):
    run, state = Checkpoints(top, keep=2, keep_best="accuracy", maximize=True), weights(0)
    accuracy = torch.zeros(())
    for step, value in enumerate([0.25, 0.75, 0.5, 0.5, 0.5]):
        state["w7"].fill_(step)
        run.async_save(state, step, fields={"accuracy": accuracy.fill_(value), "loss": 9 - step})
    state["w7"].fill_(-1)
    assert (run.load(state), state["w7"].unique().item()) == (4, 4)
    assert (run.steps(), run.best(), run.best("loss")) == ([1, 3, 4], 1, 4)
    assert (run.load(state, step=1), state["w7"].unique().item()) == (1, 1)
    with pytest.raises(NotFound):
        run.load(state, step=2)
    with pytest.raises(InvalidArgument):
        Checkpoints(f"{top}/step-1").load(state)
    for wrong in (2, -1, "5", 5.5):
        with pytest.raises(InvalidArgument):
            run.save(state, wrong)
    assert run.save(state, 2, discard_later=True) == f"{top}/step-2"
    assert (run.steps(), fs.snapshots.list(top)) == ([1, 2], ())


@pytest.mark.fuse
@pytest.mark.parametrize("is_sharded", [True, False])
def test_frozen_weights_are_stored_once(nokv_cluster, fs, top, uploaded, tmp_path, is_sharded):
    secret = fs.tokens.create(top[1:], write=top, user=1000).secret

    def save(step):
        state = sharded(weights(step), 0) if is_sharded else weights(step)
        run = Checkpoints(top, keep=1, fs=nokv.connect_sync(token=secret))
        run.async_save(state, step).result()
        return sum(uploaded)

    def load(_):
        state = sharded({key: one * 0 for key, one in weights(0).items()}, 1)
        step = Checkpoints(top).load(state)
        assert_equal({key: one.full_tensor() for key, one in state.items()}, weights(step))
        return step

    first = sum(on_ranks(2, lambda _: save(1)))
    assert sum(on_ranks(2 if is_sharded else 3, lambda _: save(2))) < 0.07 * first
    assert on_ranks(3, load) == [2] * 3
    with Namespace(nokv_cluster.addresses, tmp_path) as mount:
        mount.mount()
        convert = f"{sys.executable} -m torch.distributed.checkpoint.format_utils dcp_to_torch"
        mount.shell(f"{convert} $M{top}/step-2 {tmp_path}/whole.pt")
    assert_equal(torch.load(tmp_path / "whole.pt"), weights(2))


@pytest.mark.parametrize("counts", [(1, 1), (2, 3)])
def test_a_new_optimizer_resumes_exactly(top, counts):
    def train(_, path, steps):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Linear(6, 6))
        model[0].bias.requires_grad = False
        if dist.is_initialized():
            states.sharded(model)
        optimizer, run = torch.optim.AdamW(model.parameters(), 0.1), Checkpoints(path)
        state = {"model": model, "optimizer": optimizer}
        for _ in range(run.load(state) or 0, steps):
            (loss := model(torch.eye(6)).square().sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
        run.save(state, steps)
        return loss.item()

    (whole,) = on_ranks(1, lambda rank: train(rank, f"{top}/whole", 6))
    assert {type(one) for one in on_ranks(counts[0], lambda rank: train(rank, top, 3))} == {float}
    resumed = on_ranks(counts[1], lambda rank: train(rank, top, 6))
    assert resumed == pytest.approx([whole] * counts[1], rel=1e-4)


@pytest.mark.parametrize("how", ["save", "async_save", "async_save save"])
@pytest.mark.parametrize(("victim", "point"), [(0, "publish"), (2, "publish"), (0, "staged")])
def test_a_dead_rank_raises_on_all_others(top, how, victim, point):
    def work(rank):
        async def fault_point(reached):
            if (rank, reached) == (victim, point):
                die()

        run = Checkpoints(top, keep=1, fs=nokv.connect_sync(fault_point=fault_point))
        for method in how.split():
            getattr(run, method)(weights(2), 2)
        run.wait()

    Checkpoints(top).save(weights(1), 1)
    outcomes = on_ranks(3, work)
    assert outcomes.pop(victim) == KILLED
    assert all(isinstance(one, RuntimeError) for one in outcomes)
    assert_latest(top, 1)


@pytest.mark.parametrize("error", [QuotaExceeded, PermissionDenied, InvalidArgument])
def test_a_refusal_raises_on_all_ranks(fs, top, error):
    Checkpoints(top).save(weights(1), 1)
    made = fs.tokens.create(top[1:], write=top, user=1000)
    if error is QuotaExceeded:
        fs.set_quota(top, size_bytes=2 * fs.usage(top).bytes - 5000)
    elif error is PermissionDenied:
        fs.chmod(top, 0o755)

    def work(rank):
        run = Checkpoints(top, fs=nokv.connect_sync(token=made.secret))
        step = 2 + rank * (error is InvalidArgument)
        with pytest.raises(error):
            run.save(weights(2), step)
        run.async_save(weights(2), step)
        with pytest.raises(error):
            run.load(weights(0))
        with pytest.raises(error):
            run.async_save(weights(2), step).result()
        return run.load(weights(0))

    assert on_ranks(2, work) == [1, 1]
    assert_latest(top, 1)
    assert not fs.usage(f"/.nokv/token-{made.info.label}").bytes


def test_many_saves_need_no_more_memory_or_sockets(top):
    def work(_):
        state, used = {"w": torch.ones(16 << 20)}, []
        gc.disable()
        for step in range(8):
            Checkpoints(top, keep=1, fs=fs).async_save(state, step)
            if step in (2, 7):
                Checkpoints(top, fs=fs).load({})
                pages = int(Path("/proc/self/statm").read_text().split()[1])
                used.append((len(list(Path("/proc/self/fd").iterdir())), pages * 4096))
        assert used[1][0] - used[0][0] < 5
        assert used[1][1] - used[0][1] < 2 * state["w"].nbytes

    with nokv.connect_sync() as fs:
        assert on_ranks(2, work) == [None, None]


def test_a_load_survives_the_pruning_of_its_step(top):
    class Pruning(dict):
        def state_dict(self):
            Checkpoints(top, keep=1).save({"w": weights(2)}, 2)
            return weights(0)

        load_state_dict = dict.update

    Checkpoints(top).save({"w": weights(1)}, 1)
    loaded = Pruning()
    assert Checkpoints(top).load({"w": loaded}) == 1
    assert_equal(dict(loaded), weights(1))


def test_the_writer_and_reader_work_with_torchs_functions(fs, top):
    def save(step, **how):
        with StorageWriter(f"{top}/last") as writer:
            dcp.save(weights(step), storage_writer=writer, **how)

    class Overtaken(dcp.DefaultLoadPlanner):
        def finish_plan(self, plan):
            save(2)
            return plan

    def failure(call):
        with pytest.raises(dcp.CheckpointException) as raised:
            call()
        return type(raised.value.failures[0][0])

    state, reader = weights(0), StorageReader(f"{top}/last")
    dcp.save(weights(1), checkpoint_id=f"nokv://{top}/last")
    dcp.load(state, storage_reader=reader)
    assert_equal(state, weights(1))
    assert failure(lambda: dcp.load(state, storage_reader=reader, planner=Overtaken())) is Stale
    if torch.__version__ >= "2.9":
        with pytest.raises(nokv.errors.NotSupported):
            save(3, use_collectives=False)
    fs.write_text(f"{top}/last/notes", "keep this")
    assert failure(lambda: save(3)) is NotEmpty
    dcp.load(state, storage_reader=reader)
    assert_equal(state, weights(2))


LAYOUTS = {
    "plain": lambda one: one,
    "transposed": lambda one: one.t(),
    "conjugate": lambda one: torch.view_as_complex(one.view(1024, 512, 2)).conj(),
    "complex": lambda one: torch.view_as_complex(one.view(1024, 512, 2)),
    "other type": lambda one: one.view(torch.int32),
    "other shape": lambda one: one.view(512, 2048),
    "second half": lambda one: torch.cat([-one, one])[1024:],
    "bfloat16": lambda one: one.bfloat16(),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_equal_layouts_load_in_place(layout):
    saved, file = LAYOUTS[layout](torch.rand(1024, 1024)), io.BytesIO()
    torch.save(saved, file)
    loaded = set()
    for name, make in LAYOUTS.items():
        if load_in_place(file, target := make(torch.zeros(1024, 1024))):
            assert target.dtype == saved.dtype
            assert torch.equal(target, saved)
            loaded.add(name)
    assert (layout in loaded) == (layout not in {"transposed", "conjugate", "second half"})


def test_a_rank_of_a_large_job_prepares_its_first_save(fs, top, monkeypatch):
    prepared, prepare = threading.Event(), checkpoints.prepare_save

    async def prepare_and_note(*arguments):
        await prepare(*arguments)
        prepared.set()

    monkeypatch.setenv("WORLD_SIZE", "256")
    monkeypatch.setattr(checkpoints, "prepare_save", prepare_and_note)
    run = Checkpoints(f"{top}/run", fs=fs)
    assert prepared.wait(60)
    assert run.steps() == []
