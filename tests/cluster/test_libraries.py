"""Python libraries write to a real cluster through fsspec, and read it back.

`tests/libraries` does the same with those that are not installed for development.
"""

from __future__ import annotations

import multiprocessing
import threading
from collections.abc import Callable
from importlib import import_module
from typing import Any

import fsspec
import pytest

from nokv.local.cluster import LocalCluster

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.usefixtures("clients_end"),
    pytest.mark.filterwarnings("ignore"),  # theirs
]


def use_numpy(url: str) -> None:
    np = import_module("numpy")
    with fsspec.open(f"{url}/a.npy", "wb") as file:
        np.save(file, np.arange(100_000))
    with fsspec.open(f"{url}/a.npy") as file:
        assert np.load(file).sum() == 4_999_950_000
    with fsspec.open(f"{url}/a.npz", "wb") as file:
        np.savez(file, one=np.ones(5))
    with fsspec.open(f"{url}/a.npz") as file, np.load(file) as found:
        assert found["one"].tolist() == [1.0] * 5


def use_safetensors(url: str) -> None:
    np, safetensors = import_module("numpy"), import_module("safetensors.numpy")
    with fsspec.open(f"{url}/a.safetensors", "wb") as file:
        file.write(safetensors.save({"weights": np.ones((100, 100))}))
    with fsspec.open(f"{url}/a.safetensors") as file:
        assert safetensors.load(file.read())["weights"].sum() == 10_000


def use_in_two_processes(use: Callable[[str], Any], method: str, top: str) -> None:
    fs = fsspec.filesystem("nokv")
    fs.pipe(f"{top}/parent", bytes(100_000))  # the child inherits threads that it cannot use
    assert fs.cat(f"{top}/parent") == bytes(100_000)
    child = multiprocessing.get_context(method).Process(target=use, args=(f"{top}/child",))
    child.start()
    killer = threading.Timer(120, child.kill)
    killer.start()
    child.join()
    killer.cancel()
    assert child.exitcode == 0
    use(f"{top}/again")


@pytest.mark.more(keep=1)
@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.parametrize("use", [use_numpy, use_safetensors])
def test_a_library_writes_and_reads_back(
    nokv_cluster: LocalCluster,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    use: Callable[[str], Any],
) -> None:
    monkeypatch.setenv("NOKV_CLUSTER", nokv_cluster.addresses)
    use_in_two_processes(use, method, f"nokv:///libraries/{method}/{use.__name__}")
