"""One table passes through the SDK, an engine on S3, a mount, DuckDB and the AWS CLI."""

from __future__ import annotations

import json
import sys
from contextlib import contextmanager

from tests.jobs.lake import NEW, OWNER, TABLE, Lake, block
from tests.posix.conftest import Namespace

from nokv.testing.gateway import LocalGateway
from nokv.testing.programs import program

MOUNTED = f"""
import os, pyarrow.parquet as pq
rows = pq.read_table(os.environ["M"] + "{TABLE}").to_pylist()
print(sorted([row["n"], row["score"], row["day"]] for row in rows))
"""

DUCKDB = """
import duckdb, json, os, pathlib, sys
settings = {"allow_unsigned_extensions": True, "autoinstall_known_extensions": False}
duckdb = duckdb.connect(config=settings)
duckdb.load_extension(str(next(pathlib.Path(sys.prefix).rglob("httpfs.duckdb_extension"))))
duckdb.sql(f'''CREATE SECRET (TYPE s3, ENDPOINT '{sys.argv[1]}', URL_STYLE 'path', USE_SSL false,
    KEY_ID '{os.environ["AWS_ACCESS_KEY_ID"]}', SECRET '{os.environ["AWS_SECRET_ACCESS_KEY"]}')''')
rows = duckdb.sql("SELECT n, score, day FROM 's3://lake/clean/**/*.parquet' ORDER BY n")
print(json.dumps(rows.fetchall()))
"""


@contextmanager
def shared_table(lake: Lake, job: str):
    """Yield the guide's commands for Spark. After the block has run them, check all readers."""
    fs, gateway = lake.fs, lake.enter(LocalGateway(lake.address, lake.folder))
    settings, old = lake.settings(), lake.files()
    fs.snapshots.create(TABLE, "good")
    with lake.job(job):
        yield block("Spark").replace("http://127.0.0.1:7120", gateway.endpoint)

    fs.workspaces.create("/mirror", 0o777)
    token = fs.tokens.create("reader", read="/lake", write="/mirror", user=OWNER)
    keys = gateway.environment(token.secret)

    def mirrored() -> dict[str, bytes]:
        lake.run(program("aws"), "s3", "sync", "--delete", "s3://lake/clean", "s3://mirror", **keys)
        return lake.files("/mirror")

    assert mirrored() == lake.files()
    with Namespace(lake.address, lake.folder) as machine:
        machine.mount()
        assert json.loads(machine.shell(f"{sys.executable} -c '{MOUNTED}'")) == NEW
        machine.unmount()
    rows = lake.run(program("duckdb"), "-c", DUCKDB, f"127.0.0.1:{gateway.port}", **keys)
    assert json.loads(rows) == NEW

    fs.rollback(TABLE, "good")
    assert mirrored() == old  # `_JOB` keeps its size, so only its time shows the change
    assert lake.settings() == settings
    assert " ERROR " not in gateway.log.read_text()
