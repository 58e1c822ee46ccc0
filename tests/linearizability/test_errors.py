"""A campaign fails at an error that no fault explains, and at a call that never works again."""

import asyncio
import os
import random
from contextlib import ExitStack

import pytest
from msgspec.structs import replace
from tests.linearizability.planting import campaign, campaign_without_faults
from tests.linearizability.test_campaign import recorded
from tests.unit.client.loopback import client as in_process
from tests.waiting import async_until

from nokv.client.fs import AsyncClient
from nokv.errors import Overloaded
from nokv.local.cluster import LocalCluster
from nokv_campaign import clients, main, runs
from nokv_campaign.campaign import judge
from nokv_campaign.clients import Clients, start_mounts
from nokv_campaign.explaining import is_explained, unexplained
from nokv_campaign.record import ERRORS, SDK, Client, Error, Recorder
from nokv_campaign.runs import Fault, Options, Outcome
from nokv_campaign.workloads import WORKLOADS
from nokv_campaign.workloads.workload import Outage

EIO = Error(2, "mount 1", "open", "EIO", "", 100.0, 100.1, 10.0)
EXPIRED = replace(EIO, door=SDK, kind="SessionExpired")
LATE = replace(EXPIRED, kind="DeadlineExceeded", ended_s=110.0)


def fault(name, ended_s, harmed="node 1"):
    return [Fault(name, harmed, ended_s - 5, ended_s)]


EXPLAINED = {
    "during a fault": ("locks", EIO, fault("kill", 101)),
    "a fault begins during the call": ("registers", LATE, fault("kill", 114)),
    "the session of a killed mount": ("sqlite", EIO, fault("mount-kill", 65, "mount 2")),
    "the session of a paused client": ("registers", EXPIRED, fault("client-pause", 95, "client 2")),
    "a lost batch": ("write-back", EIO, fault("store-minute", 10)),
    "a busy database": ("sqlite", replace(EIO, kind="SQLITE_BUSY"), []),
    "a short deadline": ("registers", replace(LATE, deadline_s=1.0), []),
}
UNEXPLAINED = {
    "no fault": ("locks", EIO, []),
    "before a fault": ("locks", EIO, fault("kill", 106)),
    "long after a fault": ("locks", EIO, fault("kill", 50)),
    "long after it without mounts": ("registers", EXPIRED, fault("kill", 65)),
    "another client": ("registers", EXPIRED, fault("client-pause", 101, "client 3")),
    "a worker": ("registers", EXPIRED, fault("worker-kill", 101)),
    "a wrong answer": ("registers", replace(EXPIRED, kind="NotFound"), fault("kill", 101)),
    "a lost object": ("locks", replace(EXPIRED, kind="ObjectMissing"), fault("store-outage", 101)),
    "a long deadline": ("registers", LATE, []),
    "no wait": ("registers", replace(LATE, deadline_s=1.0, ended_s=100.01), []),
}


@pytest.mark.parametrize("case", [*EXPLAINED, *UNEXPLAINED])
def test_what_explains_an_error(case):
    workload, error, faults = (EXPLAINED | UNEXPLAINED)[case]
    assert is_explained(error, WORKLOADS[workload], faults) == (case in EXPLAINED)


def test_the_kill_of_a_gateway_explains_only_its_own_errors():
    error = replace(EIO, door="the first gateway", kind="refused")
    outages = [Outage(error.door, 99, 101), Outage("the second gateway", 99, 201)]
    assert is_explained(error, WORKLOADS["gateways"], [], outages)
    later = replace(error, begun_s=200, ended_s=200.1)
    assert not is_explained(later, WORKLOADS["gateways"], [], outages)


@pytest.mark.parametrize(("error", "only_deadlines"), [(EXPIRED, False), (LATE, True)])
def test_an_error_without_a_fault_is_a_violation(tmp_path, error, only_deadlines):
    run = recorded(tmp_path, [("write", "a"), ("read", "a")])
    assert judge(run).outcome == Outcome.HELD  # as the folder of an older release
    recorder = Recorder(run.history)
    recorder.add_error(error)
    recorder.close()
    with (run.path / ERRORS).open("a") as errors:
        errors.write('{"client"')  # The disk was full.
    verdict = judge(run)
    assert (verdict.outcome, verdict.only_deadlines) == (Outcome.VIOLATION, only_deadlines)
    run.save("faults.json", fault("kill", 101))
    assert main.main(["--dir", str(tmp_path), "judge"]) == 0


# ---------------------------------------------------------------- calls that always fail

ON_MOUNT = """
import errno, sys

if "mount" in sys.orig_argv and any("mount-2" in one for one in sys.orig_argv):
    from nokv_fuse.live.filesystem import LiveFilesystem
    from nokv_fuse.writeback.filesystem import WriteBackFilesystem

    def fail_at_once(*_, **__):
        raise OSError(errno.{kind}, "planted")

    async def fail(*_, **__):
        fail_at_once()

    LiveFilesystem.{call} = WriteBackFilesystem.{call} = fail
    LiveFilesystem.{call}_at_once = WriteBackFilesystem.{call}_at_once = fail_at_once
"""
CALLS = {
    "locks": "open read write fsync flush lock unlock",
    "sqlite": "open create read write fsync unlink lock",
    "appends": "open read write fsync flush",
    "opens": "open create read write flush rename unlink readdir",
    "paths": "mkdir mknod open write flush rename setattr",
    "write-back": "create write flush rename fsyncdir",
}


def last_steps(name, cluster, folder, inspect=lambda _: None):
    """Let the clients do only their last steps. Return the run, and what did not work."""
    run = runs.create(folder, Options(name, (), 1.0, 7))
    recorder = Recorder(run.history)
    with ExitStack() as stack:
        stack.callback(recorder.close)
        mounts = start_mounts(run, cluster, recorder, stack)
        processes = Clients(run, cluster, recorder, mounts)
        stack.callback(processes.close)
        found = asyncio.run(processes.play(lambda _: asyncio.sleep(0)))
        inspect(mounts)
    return run, found


@pytest.mark.cluster
@pytest.mark.fuse
@pytest.mark.planted("campaign", "bug")
@pytest.mark.parametrize(
    "bug", [f"{name}: {call}" for name, calls in CALLS.items() for call in calls.split()]
)
def test_the_last_steps_make_each_call(bug, address, tmp_path, monkeypatch):
    name, _, call = bug.partition(": ")
    (tmp_path / "sitecustomize.py").write_text(ON_MOUNT.format(call=call, kind="EIO"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(clients, "LAST_S", 1.0)
    run, found = last_steps(name, address, tmp_path)
    assert found
    assert unexplained(run)
    assert {one.door for one in run.errors if one.kind not in WORKLOADS[name].expected} == {
        "mount 2"
    }


IN_SDK = {
    "registers": "write_bytes",
    "retries": "write_bytes",
    "publish": "publish",
    "bank": "rename",
    "snapshots": "clone",
    "collector": "remove_tree",
    "merges": "merge",
    "watches": "create",
    "locks": "write_bytes",
    "appends": "append",
    "opens": "rollback",
}


@pytest.mark.parametrize("name", IN_SDK)
def test_the_last_steps_notice_a_call_of_the_sdk(name, tmp_path, monkeypatch):
    async def fail(*_, **__):
        raise Overloaded

    async def play():
        async with in_process() as (cluster, fs):
            client = Client("c1", cluster.addresses, fs, random.Random(1), recorder)
            await workload.begin(client)
            assert await clients.complete(workload, client, 0.0)
            monkeypatch.setattr(AsyncClient, IN_SDK[name], fail)
            assert not await clients.complete(workload, client, 0.0)

    run, workload = runs.create(tmp_path, Options(name, (), 1.0, 7)), WORKLOADS[name]()
    recorder = Recorder(run.history)
    asyncio.run(play())
    recorder.close()
    assert {one.kind for one in run.errors} == {"Overloaded"}


@pytest.mark.more
@pytest.mark.cluster
@pytest.mark.fuse
@pytest.mark.usefixtures("may_mount")
def test_a_run_fails_if_one_mount_opens_nothing(tmp_path):
    bug = ON_MOUNT.format(call="open", kind="ENOENT")
    verdict = campaign_without_faults(tmp_path, bug, "locks", 3)
    assert (verdict.outcome, verdict.only_deadlines) == (Outcome.VIOLATION, False)
    assert {one.door for one in runs.all_runs(tmp_path)[0].errors} == {"mount 2"}


IN_DOOR = {
    "gateways": """
if "gateway" in sys.orig_argv:
    from nokv.gateway.namespace import changes

    changes.delete = fail
""",
    "tokens": """
from nokv.client.tokens import Tokens

Tokens.revoke = fail
""",
    "checkpoints": """
from nokv.client.pieces import write

def write_pieces(*_):
    raise Internal("planted")

write.write_pieces = write_pieces
""",
}
FAIL = """
import sys
from nokv.errors import Internal

async def fail(*_, **__):
    raise Internal("planted")
"""


@pytest.mark.cluster
@pytest.mark.planted("campaign", "name")
@pytest.mark.parametrize("name", IN_DOOR)
def test_the_errors_of_other_doors_count(name, tmp_path):
    verdict = campaign_without_faults(tmp_path, FAIL + IN_DOOR[name], name, 15)
    assert (verdict.outcome, verdict.only_deadlines) == (Outcome.VIOLATION, False)
    assert unexplained(runs.all_runs(tmp_path)[0])


AFTER_RESTART = """
import errno, pathlib, sys

if "nokv_campaign.main" in sys.orig_argv:
    from nokv_campaign import clients

    clients.LAST_S = 5
elif "mount" in sys.orig_argv:
    from nokv_fuse.live.filesystem import LiveFilesystem

    async def fail(*_):
        raise OSError(errno.EIO, "planted")

    mark = pathlib.Path(sys.orig_argv[sys.orig_argv.index("mount") + 2] + ".started")
    if mark.exists():
        LiveFilesystem.fsync = fail
    mark.touch()
"""


@pytest.mark.cluster
@pytest.mark.fuse
@pytest.mark.usefixtures("may_mount")
@pytest.mark.planted("campaign", "no recovery")
def test_a_fault_does_not_excuse_a_mount_that_never_recovers(tmp_path):
    verdict = campaign(tmp_path, AFTER_RESTART, "appends", "mount-kill", 10)
    assert (verdict.outcome, verdict.only_deadlines) == (Outcome.VIOLATION, False)
    assert not unexplained(runs.all_runs(tmp_path)[0])


# ---------------------------------------------------------------- no false alarms

DIES_IN_COMMIT = """
import asyncio, pathlib, sys

if "mount" in sys.orig_argv:
    from nokv_fuse.live.filesystem import LiveFilesystem

    async def hang_once(*arguments, unlink=LiveFilesystem.unlink):
        mark = pathlib.Path(sys.orig_argv[sys.orig_argv.index("mount") + 2] + ".started")
        if not mark.exists():
            mark.touch()
            await asyncio.Event().wait()
        return await unlink(*arguments)

    LiveFilesystem.unlink = hang_once
"""


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.fuse
@pytest.mark.usefixtures("may_mount")
def test_sqlite_holds_after_mounts_died_in_a_commit(tmp_path, monkeypatch):
    """Each mount leaves a journal and a lock, just before the end of the run."""
    (tmp_path / "sitecustomize.py").write_text(DIES_IN_COMMIT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    run = runs.create(tmp_path, Options("sqlite", (), 1.0, 7))
    recorder = Recorder(run.history)

    async def kill(client):
        await async_until(lambda: len(list(run.cluster.glob("mount-*/*.started"))) == len(mounts))
        begun_s = recorder.now_s()
        for mount in mounts:
            mount.kill()
        assert any(name.endswith("-journal") for name in await client.fs.listdir("/sqlite"))
        for mount in mounts:
            mount.start()
        run.save("faults.json", [Fault("mount-kill", "both mounts", begun_s, recorder.now_s())])

    with ExitStack() as stack:
        address = stack.enter_context(LocalCluster.start(1)).addresses
        stack.callback(recorder.close)
        mounts = start_mounts(run, address, recorder, stack)
        processes = Clients(run, address, recorder, mounts)
        stack.callback(processes.close)
        run.save("recovery.json", asyncio.run(processes.play(kill)))
    assert judge(run).all_findings == ()


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.fuse
@pytest.mark.usefixtures("may_mount")
def test_each_mount_has_a_disk_cache_of_its_own(tmp_path):
    def inspect(mounts):
        for mount in mounts:
            assert any(one.is_file() for one in mount.directory.with_name("cache").rglob("*"))

    with LocalCluster.start(1) as cluster:
        run, found = last_steps("opens", cluster.addresses, tmp_path, inspect)
    assert found == unexplained(run) == []
