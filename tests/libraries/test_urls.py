"""Libraries write to a real cluster through fsspec, and read it back.

Each function imports its own library, so that a spawned process need not import all of them.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module

import fsspec
import pytest
from tests.cluster.test_docs import ROOT, run_python
from tests.cluster.test_libraries import use_in_two_processes

from nokv import connect_sync
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.cluster


def use_pandas(url: str) -> None:
    pandas = import_module("pandas")
    frame = pandas.DataFrame({"step": range(1000), "loss": [0.5] * 1000})
    frame.to_csv(f"{url}/a.csv", index=False)
    assert pandas.read_csv(f"{url}/a.csv").equals(frame)
    frame.to_json(f"{url}/a.json.gz")
    assert pandas.read_json(f"{url}/a.json.gz").equals(frame)


def use_parquet(url: str) -> None:
    pandas = import_module("pandas")
    frame = pandas.DataFrame({"step": range(1000), "name": ["a", "b"] * 500})
    frame.to_parquet(f"{url}/a.parquet")
    assert pandas.read_parquet(f"{url}/a.parquet").equals(frame)
    frame.to_parquet(f"{url}/parts", partition_cols=["name"])
    assert len(pandas.read_parquet(f"{url}/parts", filters=[("name", "==", "a")])) == 500


def use_pyarrow(url: str) -> None:
    pyarrow, dataset = import_module("pyarrow"), import_module("pyarrow.dataset")
    parquet = import_module("pyarrow.parquet")
    fs, path = fsspec.url_to_fs(url)
    table = pyarrow.table({"step": list(range(1000)), "part": [0, 1] * 500})
    parquet.write_table(table, f"{path}/a.parquet", filesystem=fs)
    assert parquet.read_table(f"{path}/a.parquet", filesystem=fs).equals(table)
    with fs.transaction:
        dataset.write_dataset(
            table, f"{path}/set", format="parquet", filesystem=fs, partitioning=["part"]
        )
    found = dataset.dataset(f"{path}/set", filesystem=fs, partitioning=["part"])
    assert found.count_rows() == 1000
    assert found.to_table(filter=dataset.field("part") == 1).num_rows == 500
    # A scan must not come last: its threads can abort a process that ends (Arrow's issue 39162).
    parquet.write_table(table, f"{path}/b.parquet", filesystem=fs)
    assert parquet.read_metadata(f"{path}/b.parquet", filesystem=fs).num_rows == 1000


def use_zarr(url: str) -> None:
    zarr, np = import_module("zarr"), import_module("numpy")
    array = zarr.create_array(f"{url}/a", shape=(100, 100), chunks=(10, 10), dtype="i4")
    array[:] = np.arange(10_000).reshape(100, 100)
    again = zarr.open_array(f"{url}/a", mode="r")
    assert again[50:60, 3].tolist() == list(range(5003, 6003, 100))
    group = zarr.open_group(f"{url}/g", mode="w")
    group.create_array("x", shape=(3,), dtype="f8")
    assert list(zarr.open_group(f"{url}/g", mode="r").array_keys()) == ["x"]


def use_dask(url: str) -> None:
    dask, pandas = import_module("dask.dataframe"), import_module("pandas")
    frame = pandas.DataFrame({"step": range(1000)})
    dask.from_pandas(frame, npartitions=4).to_parquet(f"{url}/d")
    assert dask.read_parquet(f"{url}/d")["step"].sum().compute() == 499_500
    dask.from_pandas(frame, npartitions=4).to_csv(f"{url}/csv/*.csv", index=False)
    assert len(dask.read_csv(f"{url}/csv/*.csv", blocksize=1000)) == 1000


def use_datasets(url: str) -> None:
    datasets = import_module("datasets")
    made = datasets.Dataset.from_dict({"text": [f"line {n}" for n in range(100)]})
    made.save_to_disk(f"{url}/d", num_shards=2)
    assert datasets.load_from_disk(f"{url}/d")[99] == {"text": "line 99"}
    made.to_parquet(f"{url}/a.parquet")
    found = datasets.load_dataset(
        "parquet", data_files=f"{url}/a.parquet", split="train", streaming=True
    )
    assert next(iter(found)) == {"text": "line 0"}


def use_torch(url: str) -> None:
    torch = import_module("torch")
    with fsspec.open(f"{url}/a.pt", "wb") as file:
        torch.save({"weights": torch.ones(100, 100)}, file)
    with fsspec.open(f"{url}/a.pt") as file:
        assert torch.load(file, weights_only=True)["weights"].sum() == 10_000


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.parametrize(
    "use", [use_pandas, use_parquet, use_pyarrow, use_zarr, use_dask, use_datasets, use_torch]
)
def test_a_library_writes_and_reads_back(top: str, method: str, use: Callable[[str], None]) -> None:
    use_in_two_processes(use, method, f"nokv://{top}")


def test_datasets_keeps_the_rows_of_two_snapshots_apart(top, tmp_path, monkeypatch):
    datasets = import_module("datasets")
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)  # it would refuse each URL
    with connect_sync() as fs:
        for version in 1, 2:
            fs.publish(top, {"a.jsonl": b'{"version": %d}' % version}, "replace")
            fs.snapshots.create(top, name := f"{top[1:]}-{version}")
            url = f"nokv:///.nokv/snapshots/{name}/a.jsonl"
            rows = datasets.load_dataset("json", data_files=url, cache_dir=tmp_path)["train"]
            assert list(rows["version"]) == [version]


@pytest.mark.usefixtures("top")
def test_the_page_about_libraries(nokv_cluster: LocalCluster) -> None:
    run_python((ROOT / "docs/guides/fsspec.md").read_text(encoding="utf-8"), nokv_cluster)
