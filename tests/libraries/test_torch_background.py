"""The copies that a save makes, and the end of a process with a background save."""

import subprocess
import sys

import pytest
import torch
from tests.libraries.ranks import on_ranks
from torch.utils._python_dispatch import TorchDispatchMode

from nokv.torch import Checkpoints
from nokv.torch.files import host

pytestmark = pytest.mark.cluster


class Copies(TorchDispatchMode):
    """Records the size and the target of each copy that this thread makes."""

    def __init__(self):
        super().__init__()
        self.sizes, self.buffers = [], {}

    def __torch_dispatch__(self, function, _, args=(), kwargs=None):
        found = function(*args, **kwargs or {})
        if function.overloadpacket.__name__ in {"copy_", "_to_copy", "clone"}:
            self.sizes.append(found.nbytes)
            self.buffers[found.untyped_storage().data_ptr()] = found.untyped_storage()
        return found


@pytest.mark.parametrize("count", [1, 2])
def test_each_tensor_is_copied_once(top, count, monkeypatch):
    def work(_):
        # A transposed tensor takes the way of one on a GPU.
        torch.manual_seed(0)
        state = {f"w{n}": torch.rand(512, 512 if n % 2 else 4).T for n in range(12)}
        run, total = Checkpoints(top), sum(one.nbytes for one in state.values())
        state["tied"], made = state["w1"], []
        for step, save in enumerate([run.save, run.save, run.async_save, run.async_save]):
            state["w3"] += 1
            with Copies() as copies:
                save(state, step)
            assert (sum(copies.sizes), max(copies.sizes)) == (total, host.SLICE_BYTES)
            made.append(copies.buffers)
            run.load(loaded := dict.fromkeys(state))
            assert all(torch.equal(loaded[key], state[key]) for key in state)
        assert sum(one.nbytes() for one in made[1].values()) < 2 * state["w1"].nbytes
        assert made[2].keys() == made[3].keys()
        with Copies() as copies:
            run.save({"dense": torch.rand(9, 9)[2:]}, 9)
        return copies.sizes

    monkeypatch.setattr(host, "SLICE_BYTES", 1 << 18)
    assert on_ranks(count, work) == [[]] * count


JOB = """
import atexit, multiprocessing, sys, torch, nokv.torch

def save(step, looks=False):
    saving = nokv.torch.Checkpoints(sys.argv[1]).async_save({"w": torch.rand(1 << 21)}, step)
    looks and saving.exception()

for arguments in (2,), (1,), (1, True):
    child = multiprocessing.get_context("fork").Process(target=save, args=arguments)
    child.start()
    child.join()
    print(child.exitcode, flush=True)
atexit.register(print, "ended")
save(1)
save(3)
"""


def test_a_failed_save_that_nobody_awaits_fails_the_job(top):
    done = subprocess.run([sys.executable, "-c", JOB, top], stdout=subprocess.PIPE, check=False)
    assert (done.returncode, done.stdout.split()) == (1, [b"0", b"1", b"0", b"ended"])
    assert Checkpoints(top).steps() == [2, 3]
