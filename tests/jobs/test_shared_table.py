"""The job of tests/gateway/test_spark.py, with pyarrow instead of Spark."""

from subprocess import CalledProcessError

import pytest
from tests.jobs.lake import TABLE, block, lake  # noqa: F401 - a fixture
from tests.jobs.shared_table import shared_table

pytestmark = [pytest.mark.job, pytest.mark.cluster, pytest.mark.fuse]

PYARROW = """
import os, pyarrow.dataset as ds, pyarrow.fs
s3 = pyarrow.fs.S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"], region="us-east-1")
rows = ds.dataset("lake--job-1/events", filesystem=s3).to_table(filter=ds.field("score") > 0)
s3.delete_dir("job-1/clean")
assert s3.get_file_info("job-1/clean").type == pyarrow.fs.FileType.NotFound
layout = {"format": "parquet", "partitioning": ["day"], "partitioning_flavor": "hive"}
ds.write_dataset(rows, "job-1/clean", filesystem=s3, **layout)
"""


def test_pyarrow_overwrites_a_table_that_others_share(lake):  # noqa: F811
    with shared_table(lake, PYARROW) as commands:
        lake.shell(commands.replace("spark-submit", "python"))


def test_only_one_of_two_overlapping_jobs_is_published(lake):  # noqa: F811
    for job in ("job-1", "job-2"):
        lake.shell(block("Prepare").replace("job-1", job))
        lake.fs.publish(f"/{job}/clean", {f"{job}.parquet": b""}, "replace")
    lake.shell(block("Publish"))
    with pytest.raises(CalledProcessError):
        lake.shell(block("Publish").replace("job-1", "job-2"))
    assert lake.fs.listdir(TABLE) == ["_JOB", "job-1.parquet"]
