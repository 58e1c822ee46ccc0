"""`nokv-campaign run --store` works below a new prefix, and leaves the bucket as it was."""

import os
import secrets
import signal

import botocore.session
import pytest
from tests.linearizability.planting import await_answer, interrupt, start

from nokv.errors import ConfigError
from nokv.local.ports import free_ports
from nokv_campaign import runs

pytestmark = [pytest.mark.cluster, pytest.mark.s3]

FOREIGN = (
    "beside",
    "prefix-2/file",
    "prefix/blocks/file",
    "prefix/nokv-campaign-0123456789abcdef/volume.json",
    "prefix/volume.json",
)
WRONG = ("key", "endpoint", "prefix")


class Bucket:
    """A bucket with foreign objects beside and below `prefix`."""

    def __init__(self, server):
        self.name, self.endpoint = f"bucket-{secrets.token_hex(4)}", server.endpoint
        self.client = botocore.session.Session().create_client("s3", endpoint_url=self.endpoint)
        self.client.create_bucket(Bucket=self.name)
        for key in FOREIGN:
            self.client.put_object(Bucket=self.name, Key=key, Body=key.encode())
        self.before = self.objects()
        self.options = "--hosts", "processes", "--store", f"s3://{self.name}/prefix"

    def objects(self):
        listing = self.client.list_objects_v2(Bucket=self.name)["Contents"]
        return {one["Key"]: one["ETag"] for one in listing}

    def start(self, folder, *options, **variables):
        return start(folder, *self.options, "--endpoint", self.endpoint, *options, **variables)


@pytest.fixture
def bucket(s3):
    bucket = Bucket(s3)
    yield bucket
    bucket.client.close()


@pytest.mark.more
def test_a_run_uses_a_new_prefix_and_removes_it(bucket, tmp_path):
    process = bucket.start(tmp_path, "--workload", "publish", "--nemesis", "kill", "--time", "6")
    await_answer(process, tmp_path)
    (run,) = runs.all_runs(tmp_path)
    new, own = bucket.objects().keys() - bucket.before, run.created.split("/", 3)[-1]
    assert process.wait() == 0
    assert own.startswith("prefix/")
    assert all(key.startswith(f"{own}/") for key in new)
    assert any("/blocks/" in key for key in new)
    assert bucket.objects() == bucket.before


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_run_removes_its_objects(bucket, tmp_path, number):
    assert interrupt(bucket.start(tmp_path, "--workload", "collector"), tmp_path, number) == 130
    assert bucket.objects() == bucket.before


@pytest.mark.long
def test_the_next_run_removes_the_objects_of_a_killed_one(bucket, tmp_path, monkeypatch):
    interrupt(bucket.start(tmp_path, "--workload", "publish"), tmp_path, signal.SIGKILL)
    assert bucket.objects() != bucket.before
    # This one takes the server from the AWS settings, and the keys from a relative path.
    keys = {name: os.environ[name] for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")}
    (tmp_path / "keys").write_text("".join(f"{name}={key}\n" for name, key in keys.items()))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "revoked")
    variables = {"AWS_ENDPOINT_URL": bucket.endpoint, "NOKV_BUCKET_KEYS": "keys"}
    options = "--workload", "publish", "--time", "2", "--store", f"s3://{bucket.name}/prefix/"
    assert start(tmp_path, *bucket.options, *options, **variables).wait() == 0
    assert bucket.objects() == bucket.before


@pytest.mark.more
@pytest.mark.parametrize(
    "wrong", ["bucket", *(pytest.param(one, marks=pytest.mark.long) for one in WRONG)]
)
def test_a_bucket_that_cannot_be_used_is_refused(bucket, tmp_path, wrong):
    options = {
        "bucket": ("--store", "s3://missing/prefix"),
        "endpoint": ("--endpoint", f"http://127.0.0.1:{free_ports(1)[0]}"),
        "prefix": ("--store", f"s3://{bucket.name}/prefix/.."),
    }
    variables = {"AWS_SECRET_ACCESS_KEY": "wrong"} if wrong == "key" else {}
    assert bucket.start(tmp_path, *options.get(wrong, ()), **variables).wait() == 2
    assert not runs.all_runs(tmp_path)
    assert bucket.objects() == bucket.before
    assert "missing" not in [one["Name"] for one in bucket.client.list_buckets()["Buckets"]]


@pytest.mark.parametrize("name", ["s3://bucket/prefix", "/", "/nokv-campaign-0123456789abcdef/.."])
def test_a_damaged_folder_lets_a_run_remove_nothing_else(tmp_path, name):
    run = runs.create(tmp_path, runs.Options("registers", (), 1.0, 7))
    run.save(runs.CREATED, name)
    with pytest.raises(ConfigError):
        _ = run.created
