"""`nokv-campaign run --cluster` works in a new workspace, and leaves the cluster as it was."""

import os
import signal
from contextlib import contextmanager

import pytest
from tests.linearizability.planting import await_answer, interrupt, start
from tests.waiting import until

import nokv
from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store
from nokv.local.ports import free_ports
from nokv.wire.tls import files_from_environment
from nokv_campaign import runs
from nokv_campaign.record import longest_silence_s
from nokv_campaign.workloads import WORKLOADS

pytestmark = [pytest.mark.cluster, pytest.mark.s3]

OFFERED = [name for name, kind in WORKLOADS.items() if not kind.needs_cluster]
USER = 2000


@contextmanager
def as_operator(cluster):
    tls = files_from_environment(cluster.folder.environment)
    with nokv.connect_sync(cluster.addresses, tls=tls, token=cluster.folder.token) as fs:
        yield fs


@pytest.fixture(scope="module")
def used_cluster(shared_s3):
    """A cluster with TLS, a history, two shards, and a user's files under the workloads' names."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in shared_s3.environment.items():
            patch.setenv(name, value)
        store = Store("s3", "users-cluster", shared_s3.endpoint, f"{os.urandom(4).hex()}/")
        with LocalCluster.start(store=store, tls=True, history=True) as cluster:
            with as_operator(cluster) as fs:
                for name in OFFERED:
                    fs.mkdir(WORKLOADS[name].top)
                    fs.write_bytes(f"{WORKLOADS[name].top}/a", b"mine")
                for name in ("c1-1", "group-0"):
                    fs.snapshots.create("/snapshots", name)
                fs.trash.put("/bank/a")
                fs.shards.mkdir("/placed", fs.shards.add())
                fs.workspaces.create("/team")
                for path in ("/placed", "/team"):
                    fs.chown(path, USER, USER)
            yield cluster


def contents(cluster):
    with as_operator(cluster) as fs:
        walks = (*fs.walk("/"), *fs.walk("/.nokv"))
        return (
            {one.path: one.attr.generation for _, _, files in walks for one in files},
            {path for path, _, _ in walks if "/token-" not in path},
            {one.name for one in fs.snapshots.list()},
            {one.path for one in fs.trash.list()},
        )


@pytest.fixture
def cluster(used_cluster):
    """That cluster, which the test must leave as it was."""
    before = contents(used_cluster)
    yield used_cluster
    assert contents(used_cluster) == before


def use(cluster, folder, workload, time_s=2, **variables):
    options = "--cluster", cluster.addresses, "--workload", workload, "--time", str(time_s)
    return start(folder, *options, **(variables or cluster.folder.environment))


def token(cluster, name, **scopes):
    """Return the variables of a machine that has a token, but no certificate."""
    with as_operator(cluster) as fs:
        secret = fs.tokens.create(name, user=USER, **scopes).secret
    return {"NOKV_TOKEN": secret, "NOKV_TLS_CA": cluster.folder.environment["NOKV_TLS_CA"]}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.more if name == "snapshots" else pytest.mark.long)
        for name in OFFERED
    ],
)
def test_a_workload_holds_and_leaves_nothing(cluster, tmp_path, request, name):
    if WORKLOADS[name].mounts:
        request.getfixturevalue("may_mount")
    assert use(cluster, tmp_path, name, 10 if name == "opens" else 2).wait() == 0


@pytest.mark.parametrize(
    ("name", "scope"),
    [
        pytest.param("merges", "/placed", marks=pytest.mark.long),
        pytest.param("snapshots", "/team", marks=pytest.mark.long),
        pytest.param("write-back", "/team", marks=pytest.mark.long),
    ],
)
def test_a_token_works_in_its_scope(cluster, tmp_path, request, monkeypatch, name, scope):
    if WORKLOADS[name].mounts:
        request.getfixturevalue("may_mount")
    variables = token(cluster, name, write=[scope])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_text(variables.pop("NOKV_TOKEN"))
    variables["NOKV_TOKEN_FILE"] = "token"
    assert use(cluster, tmp_path, name, AWS_SECRET_ACCESS_KEY="wrong", **variables).wait() == 0


@pytest.mark.long
def test_the_operator_may_stop_nodes(cluster, tmp_path):
    process = use(cluster, tmp_path, "registers", 5)
    await_answer(process, tmp_path)
    (run,) = runs.all_runs(tmp_path)
    for node in (1, 2):
        cluster.kill(node)
    until(lambda: any(one.deadline_s == 10 for one in run.errors))
    cluster.restart(1)
    assert process.wait() == 0
    cluster.restart(2)
    assert longest_silence_s(run.history) > 0.3  # A node had to start.


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("snapshots", marks=pytest.mark.more),
        pytest.param("write-back", marks=pytest.mark.long),
    ],
)
def test_an_interrupted_run_removes_its_workspace(cluster, tmp_path, request, name):
    if WORKLOADS[name].mounts:
        request.getfixturevalue("may_mount")
    assert interrupt(use(cluster, tmp_path, name, 60), tmp_path, signal.SIGINT) == 130


@pytest.mark.long
def test_the_next_run_removes_the_workspace_of_a_killed_one(cluster, tmp_path):
    before = contents(cluster)
    interrupt(use(cluster, tmp_path, "merges", 60), tmp_path, signal.SIGKILL)
    assert contents(cluster) != before
    options = "--cluster", cluster.addresses.split(",")[1], "--time", "2"
    assert start(tmp_path, *options, **cluster.folder.environment).wait() == 0


IGNORES_CONDITIONS = """
import nokv.client.fs
from nokv.types.commands import PublishMode

nokv.client.fs._publish_mode = lambda *_, **__: PublishMode.REPLACE
"""
NEVER_RENAMES = """
import sys
from nokv.client.fs import AsyncClient
from nokv.errors import Unavailable

async def fail(*_, **__):
    raise Unavailable

AsyncClient.rename = fail
if "nokv_campaign.main" in sys.orig_argv:
    from nokv_campaign import clients

    clients.LAST_S = 1
"""
BUGS = {"registers": IGNORES_CONDITIONS, "bank": NEVER_RENAMES}


@pytest.mark.planted("campaign", "name")
@pytest.mark.parametrize("name", BUGS)
def test_wrong_answers_and_missing_progress_are_violations(cluster, tmp_path, name):
    (tmp_path / "sitecustomize.py").write_text(BUGS[name])
    variables = cluster.folder.environment | {"PYTHONPATH": str(tmp_path)}
    assert use(cluster, tmp_path, name, 5, **variables).wait() == 1


@pytest.mark.long
@pytest.mark.parametrize("wrong", ["address", "no certificate", "bucket's key", "read-only token"])
def test_a_cluster_that_cannot_be_used_is_refused(cluster, tmp_path, wrong):
    address, variables = cluster.addresses, cluster.folder.environment
    if wrong == "address":
        address = f"127.0.0.1:{free_ports(1)[0]}"
    elif wrong == "no certificate":
        variables = {}
    elif wrong == "bucket's key":
        variables |= {"AWS_SECRET_ACCESS_KEY": "wrong"}
    else:
        variables = token(cluster, "reader", read=["/team"])
    assert start(tmp_path, "--cluster", address, "--workload", "publish", **variables).wait() == 2
    assert not runs.all_runs(tmp_path)
