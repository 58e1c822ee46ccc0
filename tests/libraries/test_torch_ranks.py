"""What ranks save if they disagree, how they resume in another layout, and their gloo group."""

import copy
import itertools
import warnings
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tests.libraries.ranks import on_ranks
from tests.libraries.states import Box, net, sharded, shown, train
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from nokv.errors import InvalidArgument
from nokv.torch import Checkpoints, PerRank

pytestmark = pytest.mark.cluster

fsdp = partial(FullyShardedDataParallel, device_id=torch.device("cpu"))


def with_optimizer(model, kind=torch.optim.AdamW):
    return {"model": model, "optimizer": kind(model.parameters(), lr=0.05)}


def passes(count, work, **how):
    assert on_ranks(count, work, **how) == [None] * count


def count_warnings(run, state):
    """Save twice."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        run.save(state, 1)
        run.async_save(state, 1).result()
    return sum("PerRank" in str(one.message) for one in caught)


def test_an_entry_with_a_ranks_number_comes_from_that_rank(top):
    def work(rank):
        pair = dist.new_group([1, 2])
        cases = [(None, rank), (None, str(rank)), *[(pair, rank), (pair, rank - 1)] * bool(rank)]
        for (case, (group, key)), step in itertools.product(enumerate(cases), range(3)):
            run, state = Checkpoints(f"{top}/{case}", group=group), {"of": {}}
            if run.load(state):
                assert state["of"][key] == {"at": 10 * step + rank, f"file {step}": rank}
            state["of"][key] = {
                "at": torch.tensor(10 * (step + 1) + rank),
                f"file {step + 1}": rank,
            }
            assert not count_warnings(run, state)

    passes(3, work)


def test_other_differences_come_whole_from_the_lowest_rank(top):
    def make(rank):
        norm = torch.nn.BatchNorm1d(2)
        norm.running_mean += rank
        return {
            "norm": norm,
            "object": Box({"at": rank, "seen": {f"file {rank}": 1}, "sum": torch.tensor(rank)}),
            "tensors": [torch.full([9], rank + 2 * n) for n in range(4)],
            "shape": torch.ones(rank + 1),
            "history": [{"loss": rank}] * (rank + 1),
            "kind": {"a": 1} if rank else None,
        }

    def work(rank):
        assert count_warnings(Checkpoints(top), make(rank)) == (rank == 0)
        state = dict.fromkeys(make(0)) | {"norm": make(5)["norm"], "object": Box({"seen": {}})}
        Checkpoints(top).load(state)
        assert shown(state) == shown(make(0))

    passes(2, work)


def test_each_rank_gets_its_own_and_equal_tensors_are_spread(top):
    def work(rank):
        own = {"marked": PerRank([net(rank), rank]), "lazy": Box({"ema": {f"layer {rank}": rank}})}
        equal = {f"w{n}": torch.full([50_000], n) for n in range(4)}
        assert not count_warnings(Checkpoints(top), own | equal | {"set": {8 * rank, 8 - 8 * rank}})
        Checkpoints(top).load(state := {"marked": PerRank([net(9), 9]), "lazy": Box({"ema": {}})})
        assert shown(state) == shown(own)

    passes(2, work)
    run = Checkpoints(top)
    assert [run.fs.stat(f"{top}/step-1/__{n}_0.distcp").size // 400_000 for n in (0, 1)] == [2, 2]
    with pytest.raises(InvalidArgument):
        run.load({"marked": PerRank(None)})


def test_different_parameters_or_moments_are_refused(top):
    def work(rank):
        train(**(own := with_optimizer(net(rank))))
        train(**(flat := with_optimizer(fsdp(net(0)))))
        holder = Box({"w": own["model"][0].weight.data})
        holder.model = own["model"]
        for value in (
            *own.values(),
            *(one.state_dict() for one in own.values()),
            {0: own["model"], 1: own["model"]},
            holder,
            flat["optimizer"],
            net(0, width=3 + rank),
            net(0) if rank else None,
            PerRank(sharded(net(0))),
        ):
            with pytest.raises(InvalidArgument):
                Checkpoints(top).save({"it": value}, 1)

    passes(2, work)
    assert Checkpoints(top).steps() == []


def test_each_layout_resumes_the_one_before(top):
    def work(rank):
        run, whole = Checkpoints(top), with_optimizer(net(0))
        original = partial(fsdp, use_orig_params=True)
        for step, wrap in enumerate(
            [fsdp, DistributedDataParallel, original, sharded, fsdp, copy.copy]
        ):
            run.load(state := with_optimizer(wrap(net(step))))
            run.save(state, 2 * step)
            run.load(state)
            assert step or not state["optimizer"].state
            assert train(**state) == pytest.approx(train(**whole), rel=1e-4)
            run.save(state, 2 * step + 1)
        run.load(stage := with_optimizer(net(9)[rank : rank + 1]))
        run.save(stage, 99)
        run.load(state := with_optimizer(net(9)))
        assert train(**state) == pytest.approx(train(**whole), rel=1e-4)

    passes(2, work)


class App:
    """The wrapper of torch's tutorial."""

    def __init__(self, model, optimizer):
        self.parts = model, optimizer

    def state_dict(self):
        return dict(
            zip(["model_state_dict", "optim_state_dict"], get_state_dict(*self.parts), strict=True)
        )

    def load_state_dict(self, state):
        set_state_dict(*self.parts, **state)


def test_other_ways_to_hold_an_optimizer_resume_exactly(top):
    def raw(use, model, optimizer):
        use(state := {"model": model, "optimizer": optimizer.state_dict()})
        optimizer.load_state_dict(state["optimizer"])

    def app(use, **parts):
        use({"app": App(**parts)})

    def functions(use, **parts):
        use(state := App(**parts).state_dict())
        App(**parts).load_state_dict(state)

    def by_rank(use, model, optimizer):
        use({"model": model, "optimizer": {dist.get_rank(): optimizer}})

    def closures(use, **parts):
        use({key: hidden(parts[key]) for key in reversed(parts)})

    def hidden(one):
        return SimpleNamespace(state_dict=one.state_dict, load_state_dict=one.load_state_dict)

    def direct(use, **parts):
        use(parts)

    def consolidated(use, **parts):
        if parts["optimizer"].optim.state:
            parts["optimizer"].consolidate_state_dict()
            parts = {} if dist.get_rank() else parts
        use(parts)

    def half(parameters, lr):
        return torch.optim.Adam(list(parameters)[2:], lr)

    def work(rank):
        def stage(model):
            return model[rank : rank + 1]

        adam = torch.optim.AdamW
        zero = partial(ZeroRedundancyOptimizer, optimizer_class=adam)
        whole = partial(fsdp, use_orig_params=True, sharding_strategy=ShardingStrategy.NO_SHARD)
        cases = [(by_rank, fsdp, adam), (direct, whole, half)]
        cases += itertools.product([raw, closures], [sharded], [adam])
        cases += itertools.product([direct, consolidated], [DistributedDataParallel], [zero])
        cases += itertools.product([app, functions], [sharded, fsdp, stage], [adam])
        if find_spec("torchao"):
            from torchao.optim import AdamW8bit

            torch.compiler.set_stance("force_eager")
            cases.append((direct, sharded, AdamW8bit))
        for step, (hold, wrap, kind) in enumerate(cases):
            width = 8 if kind is adam else 1024  # only large moments are quantized
            old, new = (with_optimizer(wrap(net(n, width)), kind) for n in (0, 1))
            train(**old)
            old["optimizer"].param_groups[0]["lr"] /= 2
            hold(partial(Checkpoints(top).save, step=step), **old)
            hold(Checkpoints(top).load, **new)
            assert train(**new) == train(**old), step

    passes(2, work)


def test_all_runs_share_one_group_beside_that_of_the_job(top):
    def work(_):
        made, gloo = [], dist.ProcessGroupGloo
        dist.ProcessGroupGloo = lambda *args: made.append(args) or gloo(*args)
        for n in range(6):
            run = Checkpoints(f"{top}/{n}", group=dist.group.WORLD if n % 2 else None)
            saving, is_done = run.async_save({"model": net(0)}, 1), False
            while not is_done:
                dist.all_reduce(sums := torch.tensor([1, saving.done()]))
                assert sums[0] == 2
                is_done = sums[1] == 2
            run.wait()
        assert (len(made), dist.get_pg_count()) == (1, 1)

    passes(2, work)


@pytest.mark.parametrize(("of_job", "given"), [(timedelta(seconds=5), None), (None, 0.1)])
def test_a_stuck_rank_raises_after_the_timeout(top, of_job, given):
    def work(rank):
        Checkpoints(top, timeout_s=60).save({"a": 1}, 1)
        if rank == 0:
            with pytest.raises(RuntimeError):
                Checkpoints(top, timeout_s=given).save({"a": 2}, 2)

    passes(2, work, timeout=of_job)
    assert Checkpoints(top).steps() == [1]


def test_ranks_connect_again_through_the_store_of_an_earlier_start(top, tmp_path):
    def work(rank):
        store = dist.FileStore(str(tmp_path / "store"))
        dist.distributed_c10d._get_default_store = lambda: store
        Checkpoints(top, timeout_s=20).save({"rank": PerRank(rank)}, 1)

    for _ in range(3):
        passes(3, work)


def test_an_error_that_cannot_be_pickled_raises_on_all_ranks(top):
    class Local(Box, ValueError):
        def state_dict(self):
            raise self

    def work(rank):
        with pytest.raises(Local if rank else RuntimeError, match="its text"):
            Checkpoints(top).save({"it": Local("its text") if rank else 0}, 1)

    passes(2, work)


@pytest.mark.parametrize(
    ("is_split", "factor", "max_drift", "is_saved"),
    [
        (True, 1.005, None, True),
        (True, 1.02, None, False),
        (True, 1.02, 0.05, True),
        (True, 1.005, 0, False),
        (True, float("nan"), float("inf"), False),
        (False, 1.005, None, False),
    ],
)
def test_copies_may_drift_beside_split_layers(top, is_split, factor, max_drift, is_saved):
    def work(rank):
        model, run = net(0, 200), Checkpoints(top, max_drift=max_drift)
        sharded(model[0] if is_split else (other := net(1)))
        state = {"model": model, "optimizer": torch.optim.AdamW(model[1].parameters())}
        state["other"] = None if is_split else other
        train(model, state["optimizer"])
        right = shown(model[1]), shown(state["optimizer"])
        for one in model[1].parameters():
            one.detach().mul_(factor**rank)
            state["optimizer"].state[one]["exp_avg"].mul_(factor**rank)
        if not is_saved:
            with pytest.raises(InvalidArgument):
                run.save(state, 1)
            assert not run.steps()
            return
        with warnings.catch_warnings(record=True, action="always") as caught:
            run.save(state, 1)
            run.async_save(state, 2).result()
        assert sum("max_drift" in str(one.message) for one in caught) == (not rank)
        run.load(state)
        assert (shown(model[1]), shown(state["optimizer"])) == right

    passes(2, work)
