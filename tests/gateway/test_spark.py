"""Spark follows docs/guides/engines.md, and loses an executor while it writes."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

import pytest
from tests.jobs.lake import block, lake  # noqa: F401 - a fixture
from tests.jobs.shared_table import shared_table

pytestmark = [pytest.mark.gateway, pytest.mark.cluster, pytest.mark.fuse]

DEFAULTS = f"""
spark.driver.extraClassPath {sys.prefix}/jars/*
spark.executor.extraClassPath {sys.prefix}/jars/*
spark.master local-cluster[1,1,1024]
spark.driver.host 127.0.0.1
spark.ui.enabled false
spark.sql.files.minPartitionNum 4
"""


@pytest.mark.timeout(600)
def test_spark_overwrites_a_table_that_others_share(lake, tmp_path):  # noqa: F811
    pytest.importorskip("pyspark", reason="run make test-gateway")
    import psutil

    def has_written() -> bool:
        with suppress(FileNotFoundError):
            return lake.fs.quota("/job-1/clean/_temporary").size_bytes > 0
        return False

    (tmp_path / "spark-defaults.conf").write_text(DEFAULTS)
    lake.environment |= {
        "JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1",
        "SPARK_CONF_DIR": str(tmp_path),
        "SPARK_LOCAL_DIRS": str(tmp_path),
        "SPARK_LOCAL_HOSTNAME": "localhost",
        "SPARK_LOCAL_IP": "127.0.0.1",
    }
    with shared_table(lake, block("Spark", "python")) as commands, ThreadPoolExecutor() as threads:
        job = threads.submit(lake.shell, f"exec 2>spark.log; {commands}")
        while not has_written():
            assert not wait([job], 0.02).done, (tmp_path / "spark.log").read_text()
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if "--executor-id" in child.cmdline():
                    child.kill()
        assert not job.exception(), (tmp_path / "spark.log").read_text()
        assert "ExecutorLostFailure" in (tmp_path / "spark.log").read_text()
