"""Ray Data and Dask follow docs/guides/engines.md, and lose two workers while they write."""

import tempfile

import pytest
from tests.jobs.lake import block, lake  # noqa: F401 - a fixture

pytestmark = pytest.mark.cluster

RAY = """
import ray
ray.init("local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
"""


def run(lake, program, **variables):  # noqa: F811
    with lake.job(f"import tests.libraries.dying\n{program}"):
        lake.run("python", "job.py", **variables)
    assert len(list(lake.folder.glob("killed-*"))) == 2


def test_ray_data(lake):  # noqa: F811
    # Without this file, Ray probes the metadata services of clouds even if it reports no usage.
    (lake.folder / "ray_bootstrap_config.yaml").write_text("{}")
    run(
        lake,
        RAY + block("Ray Data", "python"),
        RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # use loopback, on Linux too
        RAY_TMPDIR=lake.enter(tempfile.TemporaryDirectory()),  # sockets need a short path
        RAY_USAGE_STATS_ENABLED="0",
        RAY_worker_niceness="0",  # or other tests starve them
    )


def test_dask(lake):  # noqa: F811
    # By default, Dask gives up a worker that needs 15 s to restart, and then waits for ever.
    run(lake, block("Dask", "python"), DASK_DISTRIBUTED__DEPLOY__LOST_WORKER_TIMEOUT="1h")
