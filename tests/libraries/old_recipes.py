"""Jobs that 0.3.0 saves by the recipes of its manual. Its argument is a directory for them."""

import sys

import pytest
import torch
from tests.libraries.ranks import on_ranks
from tests.libraries.states import net, shown, train
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.optim.lr_scheduler import LambdaLR, SequentialLR
from transformers import get_cosine_schedule_with_warmup

from nokv.errors import InvalidArgument
from nokv.torch import Checkpoints


def jobs(rank, seed):
    def job(model):
        optimizer = torch.optim.AdamW([{"params": one} for one in model.parameters()], 0.05)
        cosine = get_cosine_schedule_with_warmup(optimizer, 1, 9)
        return {"model": model, "optimizer": optimizer, "scheduler": cosine}

    nested = job(net(seed))
    mixed = LambdaLR(
        nested["optimizer"], [nested["scheduler"].lr_lambdas[0], lambda _: 1][::-1] * 2
    )
    nested["scheduler"] = SequentialLR(nested["optimizer"], [nested["scheduler"], mixed], [3])
    return {
        "cosine": job(net(seed)),
        "nested": nested,
        "fsdp": job(FullyShardedDataParallel(net(seed), device_id=torch.device("cpu"))),
        "stage": job(net(seed)[rank : rank + 1]),
    }


def save(top, rank):
    for name, state in jobs(rank, 0).items():
        train(**state)
        if name in ("fsdp", "stage"):
            Checkpoints(f"{top}/{name}").save(state, 0)  # with the moments of one rank
            state["model"], state["optimizer"] = get_state_dict(state["model"], state["optimizer"])
        Checkpoints(f"{top}/{name}").save(state | {"rng": {rank: rank}}, 1)
    Checkpoints(f"{top}/main").load(state := {"model": net(1), "keys": {}})
    assert shown(state) == shown({"model": net(0), "keys": {1: {}}})


def resume(top, rank):
    """Go on with the present recipe."""
    for (name, state), whole in zip(jobs(rank, 1).items(), jobs(rank, 0).values(), strict=True):
        train(**whole)
        Checkpoints(f"{top}/{name}").load(state | {"rng": (rng := {})})
        assert (train(**state), rng) == (train(**whole), {0: 0, 1: 1}), name
    with pytest.raises(InvalidArgument):
        Checkpoints(f"{top}/fsdp").load(jobs(rank, 1)["fsdp"], 0)


if __name__ == "__main__":
    assert on_ranks(2, lambda rank: save(sys.argv[1], rank)) == [None, None]
