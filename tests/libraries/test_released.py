"""The checkpoints and programs of released versions of `nokv.torch` keep working."""

import json
import os
import subprocess
import sys

import pytest
import torch
from tests.cluster.builds import unpack_released
from tests.cluster.test_upgrade import node_of, released_cluster
from tests.fixtures import data_directory, features_22, training
from tests.libraries import old_hooks, old_recipes
from tests.libraries.ranks import on_ranks
from tests.libraries.states import net
from tests.unit.frame.test_interface import changes_since

import nokv.torch
from nokv.types.formats import RELEASED_FORMATS

LOAD = """
import json, sys, nokv.torch, torch
from tests.fixtures import training
with nokv.connect_sync(sys.argv[1]) as fs:
    run, state = nokv.torch.Checkpoints(training.RUN, fs=fs), training.new_state()
    for step in (1, 2):
        assert run.load(state, step=step) == step
        assert torch.equal(state["frozen"], training.FROZEN)
        print(json.dumps(training.values(state)))
"""


@pytest.mark.parametrize("released", [n for n in RELEASED_FORMATS if n >= features_22.FORMAT])
def test_the_released_interface_is_there(released):
    assert not changes_since(released, of_torch=True)


@pytest.mark.cluster
@pytest.mark.allow_logs("disk.reserve_bytes = 0")
@pytest.mark.parametrize("kept", data_directory.kept(features_22.FORMAT), ids=lambda one: one.name)
def test_a_released_run_is_loaded_and_continued(kept, tmp_path):
    def stored_bytes():
        return sum(
            one.stat().st_size for one in tmp_path.rglob("store/blocks/**/*") if one.is_file()
        )

    def load(step, saved):
        state = training.new_state()
        assert run.load(state, step=step) == step
        assert training.values(state) == saved
        assert torch.equal(state["frozen"], training.FROZEN)
        return state

    with (
        node_of(kept, tmp_path) as (cluster, text, store),
        nokv.connect_sync(cluster.addresses, store=store) as fs,
    ):
        run, (first, second) = nokv.torch.Checkpoints(training.RUN, fs=fs), text["training"]
        assert run.best("loss") == 2
        load(1, first)
        before = stored_bytes()
        run.save(load(2, second), 3)
        assert stored_bytes() - before < training.FROZEN.nbytes < before
        load(3, second)
        if training.WRAPPED in text["entries"]:
            (saved, saved_model), drawn = training.wrapped_state(1), torch.rand(1)
            state, model = training.wrapped_state(2)
            assert nokv.torch.Checkpoints(training.WRAPPED, fs=fs).load(state) == 1
            assert (state["nested"], torch.rand(1)) == (saved["nested"], drawn)
            torch.testing.assert_close(model.state_dict(), saved_model.state_dict())


@pytest.mark.cluster
def test_the_last_release_serves_and_loads_new_checkpoints(tmp_path):
    released = RELEASED_FORMATS[-1]
    build = unpack_released(tmp_path / "released", released)
    with (
        released_cluster(build, released, tmp_path / "cluster") as cluster,
        nokv.connect_sync(cluster.addresses) as fs,
    ):
        saved = training.train(fs)
        command = [sys.executable, "-c", LOAD, cluster.addresses]
        loaded = subprocess.check_output(command, env=os.environ | build)
    assert list(map(json.loads, loaded.splitlines())) == saved


@pytest.mark.cluster
def test_the_jobs_of_the_released_manual_resume(top, tmp_path):
    nokv.torch.Checkpoints(f"{top}/main").save({"model": net(0), "keys": {1: {}}}, 1)
    released = os.environ | unpack_released(tmp_path, features_22.FORMAT)
    subprocess.run([sys.executable, "-m", old_recipes.__name__, top], env=released, check=True)
    assert on_ranks(2, lambda rank: old_recipes.resume(top, rank)) == [None, None]


@pytest.mark.cluster
def test_the_runs_of_the_released_hooks_resume(top, tmp_path):
    released = os.environ | unpack_released(tmp_path, features_22.FORMAT)
    command = [sys.executable, "-m", old_hooks.__name__, top, tmp_path / "old"]
    subprocess.run(command, env=released, check=True)
    whole = old_hooks.run(f"{top}/whole", tmp_path / "whole")
    assert old_hooks.run(top, tmp_path / "new") == [([5, 6], weights) for _, weights in whole]
    assert nokv.torch.Checkpoints(f"{top}/trainer").steps() == [2, 6]
