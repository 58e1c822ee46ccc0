"""Real clients with their default settings."""

from __future__ import annotations

import io
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import requests
from botocore.config import Config

from nokv.testing.programs import program

pytestmark = pytest.mark.gateway

LARGE = random.Random(0).randbytes(17_000_000)
FILES = {"a.txt": b"a", "a/b c+d%20=é&.bin": LARGE[:70_000], "a-b/empty": b"", "large": LARGE}


@pytest.fixture
def tree(tmp_path):
    for name, data in FILES.items():
        (tmp_path / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tree" / name).write_bytes(data)
        os.utime(tmp_path / "tree" / name, (1e9, 1e9))
    return tmp_path / "tree"


def files_in(top):
    return {str(one.relative_to(top)): one.read_bytes() for one in top.rglob("*") if one.is_file()}


def test_the_aws_cli(site, gateway, bucket, tree):
    aws, url = partial(site.run, program("aws"), "s3", gateway=gateway), f"s3://{bucket}"
    aws("sync", tree, f"{url}/in")
    assert aws("sync", tree, f"{url}/in") == ""
    site.fs.snapshots.create(f"/s3/{bucket}", snapshot := f"v{gateway.port}")
    aws("rm", "--recursive", url)
    assert not site.fs.listdir(f"/s3/{bucket}")
    aws("cp", "--recursive", f"{url}--{snapshot}/in", url)
    aws("sync", url, tree.with_name("back"))
    assert files_in(tree.with_name("back")) == FILES
    aws("rb", "--force", url)
    assert bucket not in aws("ls")


def test_boto3(site, gateway, bucket):
    s3, back = site.boto(gateway), io.BytesIO()
    for key, data in FILES.items():
        s3.put_object(Bucket=bucket, Key=key, Body=data, Metadata={"by": "me"})
        found = s3.get_object(Bucket=bucket, Key=key)
        assert (found["Body"].read(), found["Metadata"]) == (data, {"by": "me"})
    for name in ("list_objects", "list_objects_v2"):
        pages = s3.get_paginator(name).paginate(Bucket=bucket, MaxKeys=1)
        assert list(pages.search("Contents[].Key")) == sorted(FILES)
    s3.upload_fileobj(io.BytesIO(LARGE), bucket, "parts")
    s3.copy({"Bucket": bucket, "Key": "parts"}, bucket, "copy")
    s3.download_fileobj(bucket, "copy", back)
    assert back.getvalue() == LARGE
    send = partial(requests.request, verify=f"{site.folder}/ca.crt")
    for client in (s3, site.boto(gateway, config=Config(signature_version="s3v4"))):
        url = partial(client.generate_presigned_url, Params={"Bucket": bucket, "Key": "é +"})
        assert send("PUT", url("put_object"), data=b"presigned").ok
        assert send("GET", url("get_object")).content == b"presigned"


def test_rclone(site, bucket, tree):
    remote = f":s3,provider=Other,env_auth,endpoint='{site.plain.endpoint}':{bucket}"
    rclone = partial(site.run, program("rclone"))
    rclone("sync", tree, f"{remote}/in")
    rclone("check", tree, f"{remote}/in")
    rclone("copy", "--s3-upload-cutoff=5M", "--ignore-times", tree, f"{remote}/in")
    rclone("touch", f"{remote}/in/a.txt")
    rclone("move", f"{remote}/in", f"{remote}/out")
    rclone("sync", f"{remote}/out", tree.with_name("back"))
    assert files_in(tree.with_name("back")) == FILES
    rclone("purge", remote)
    assert not site.fs.exists(f"/s3/{bucket}")


DUCKDB = """
import duckdb, os, pathlib, sys
duckdb = duckdb.connect(config={"allow_unsigned_extensions": True})  # conda-forge has built it
duckdb.load_extension(str(next(pathlib.Path(sys.prefix).rglob("httpfs.duckdb_extension"))))
duckdb.sql("SET autoinstall_known_extensions = false")
duckdb.sql(f'''CREATE SECRET (TYPE s3, ENDPOINT '{sys.argv[2]}', URL_STYLE 'path', USE_SSL false,
    KEY_ID '{os.environ["AWS_ACCESS_KEY_ID"]}', SECRET '{os.environ["AWS_SECRET_ACCESS_KEY"]}')''')
rows = "SELECT range n, n % 3 p FROM range(100000)"
duckdb.sql(f"COPY ({rows}) TO 's3://{sys.argv[1]}/t' (FORMAT parquet, PARTITION_BY p)")
print(duckdb.sql(f"SELECT sum(n) FROM 's3://{sys.argv[1]}/t/*/*.parquet'").fetchone()[0])
"""


def test_duckdb(site, bucket):
    total = site.run(program("duckdb"), "-c", DUCKDB, bucket, f"127.0.0.1:{site.plain.port}")
    assert int(total) == sum(range(100_000))
    assert list(site.fs.listdir(f"/s3/{bucket}/t")) == ["p=0", "p=1", "p=2"]


PYARROW = """
import os, sys, pyarrow, pyarrow.fs, pyarrow.parquet as pq
fs = pyarrow.fs.S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"], region="us-east-1")
table, top = pyarrow.table({"n": range(3000), "p": [0, 1, 2] * 1000}), sys.argv[1] + "/t"
pq.write_to_dataset(table, top, ["p"], filesystem=fs)
assert pq.read_table(top, filesystem=fs).sort_by("n")["n"] == table["n"]
with fs.open_output_stream(top + "/large") as out:
    out.write(data := os.urandom(25_000_000))
fs.move(top + "/large", top + "/moved")
assert fs.open_input_file(top + "/moved").read() == data
fs.delete_dir(top)
"""


def test_pyarrow(site, gateway, bucket):
    site.run(sys.executable, "-c", PYARROW, bucket, gateway=gateway)
    assert not site.fs.listdir(f"/s3/{bucket}")


DELTA = """
import os, sys, pyarrow, deltalake
url, first, end = sys.argv[1], *map(int, sys.argv[2:])
patient = deltalake.CommitProperties(max_commit_retries=100)
for n in range(first, end):
    row = pyarrow.table({"n": [n]})
    deltalake.write_deltalake(url, row, mode="append", commit_properties=patient)
table = deltalake.DeltaTable(url)
print(table.version(), *sorted(table.to_pyarrow_table()["n"].to_pylist()), flush=True)
os._exit(0)  # its threads can abort an interpreter that ends
"""


def test_two_writers_of_a_delta_table_lose_no_commit(site, bucket):
    def append(gateway, *span):
        command = program("delta-rs"), "-c", DELTA, f"s3://{bucket}/t", *map(str, span)
        return list(map(int, site.run(*command, gateway=gateway, AWS_ALLOW_HTTP="true").split()))

    append(site.plain, 0, 1)
    with ThreadPoolExecutor() as threads:
        list(threads.map(append, (site.plain, site.tls), (1, 21), (21, 41)))
    assert append(site.plain, 0, 0) == [40, *range(41)]
