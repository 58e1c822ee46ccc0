"""What a save and a load do for GPUs, as far as a machine without one can show it."""

import pytest
import torch

from nokv.torch import Checkpoints
from nokv.torch.files.host import Stager, pack
from nokv.torch.states.models import Models


def test_pinned_memory_is_hardly_larger_than_the_state():
    rows = [152_064] * 2 + [18_944, 18_944, 18_944, 3584, 3584, 512, 512, 1, 1] * 28
    sizes = [4 * 3584 * one for one in rows] * 3  # seven billion parameters, with Adam
    lengths, _ = pack(dict(enumerate(sizes)))
    assert {one.bit_count() for one in lengths} == {1}
    assert sum(lengths) < 1.02 * sum(sizes)


def test_staged_copies_are_apart_and_reuse_their_memory():
    stager, types = Stager(), (torch.int8, torch.float64)
    values = [
        torch.full((size,), size % 100, dtype=one) for size in range(0, 900, 37) for one in types
    ]
    first, second = stager.stage(values), stager.stage(values)
    assert all(map(torch.equal, second, values, strict=True))
    assert [one.data_ptr() for one in first] == [one.data_ptr() for one in second]


def test_a_new_tensor_goes_to_the_models_device_of_its_type():
    models = Models({"model": torch.nn.Linear(1, 1, device="meta")}, 0)
    found = [models.device_for(one).type for one in ("meta:3", "cuda:1", "cpu", "")]
    assert found == ["meta", "cpu", "cpu", "cpu"]


@pytest.mark.cluster
def test_a_pickled_tensor_does_not_need_the_gpu_that_saved_it(top, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(torch.serialization, "location_tag", lambda _: "cuda:99")
        Checkpoints(top).save({"pair": (torch.ones(2), 1)}, 1)
    Checkpoints(top).load(state := {"pair": None})
    assert state["pair"][0].tolist() == [1, 1]
