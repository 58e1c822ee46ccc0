"""One run: clients use a cluster, faults harm it, and at the end everything is checked."""

from __future__ import annotations

import asyncio
import json
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Final

import nokv
from nokv.client.versions.moments import set_history
from nokv.errors import ConfigError, NokvError, NoSpace
from nokv.objects.stores.open import open_store
from nokv.objects.volume_marker import await_volume
from nokv.testing.evidence import compare_digests
from nokv_campaign import cluster, environments
from nokv_campaign.borrowing import borrowed
from nokv_campaign.clients import DEADLINES_S, PATIENT, Clients, start_mounts, use
from nokv_campaign.cluster import Cluster
from nokv_campaign.disaster import Disaster
from nokv_campaign.disks import NEED_DISKS, hide_mounts
from nokv_campaign.explaining import unexplained
from nokv_campaign.histories import HistoryError
from nokv_campaign.junit import write_junit
from nokv_campaign.mounts import check_mounts
from nokv_campaign.nemeses import GAP_S, NEMESES, Planned, plan_all
from nokv_campaign.page import write_page
from nokv_campaign.powercut.disk import why_unusable
from nokv_campaign.record import MAYBE, PROCESSES, Client, Connect, Recorder
from nokv_campaign.runs import Fault, Outcome, Run, Verdict
from nokv_campaign.workloads import WORKLOADS
from nokv_campaign.workloads.workload import Finding, Unknown, Workload

COMMAND_S: Final = 5.0
"""After the faults have ended, a majority must take a command within this time."""
DIGEST_S: Final = 60.0
"""And all nodes must reach one state within this time."""
STORE_S: Final = 60.0
"""Before the faults, the object store must work within this time."""
ATTEMPTS: Final = 20
"""Further attempts at a kind of fault that other faults have kept from acting."""
ALARMS: Final = ('"critical"', "Traceback", "\"this node's state is damaged")
"""In a log, these show that a process has failed, or that a node is quarantined."""


class _Stuck(Exception):
    """The cluster does not serve after the faults, so each further request would only wait."""


def run_campaign(run: Run) -> Verdict:
    """Do a run in its folder, and return the verdict."""
    options = run.options
    if WORKLOADS[options.workload].mounts:
        check_mounts()
    on_disks = sorted(NEED_DISKS.intersection(options.nemesis))
    if on_disks and os.geteuid():
        message = f"{on_disks[0]} gives each node a file system of its own, which needs root"
        raise ConfigError(message, hint=f"run nokv-campaign as root, or leave out {on_disks[0]}")
    if "power" in on_disks and (reason := why_unusable()):
        raise ConfigError(reason, hint="leave out power")
    with run.running(), borrowed(run):
        environments.prepare(run)
        if options.cluster:
            _use_cluster(run)
        elif options.hosts == "containers":
            from nokv_campaign import containers

            containers.run_inside(run)
        else:
            if on_disks:
                hide_mounts()
            with cluster.running(run) as nodes:
                harm_cluster(run, nodes)
    return judge(run)


def harm_cluster(run: Run, nodes: Cluster) -> None:
    """Harm a cluster while clients use it, and save what happened in the folder of the run."""
    token = nodes.local.folder.token
    asyncio.run(_await_store(nodes.addresses, token))
    if run.options.shards > 1:
        with nokv.connect_sync(nodes.addresses, config=PATIENT, token=token) as fs:
            fs.shards.mkdir(WORKLOADS[run.options.workload].top, fs.shards.add())
    if "upgrade" not in run.options.nemesis:  # an upgraded volume has no history
        asyncio.run(_keep_history(nodes.addresses, token))
    with ExitStack() as stack:
        recorder = Recorder(run.history)
        stack.callback(recorder.close)
        nodes.mounts = start_mounts(run, nodes.addresses, recorder, stack)
        nodes.clients = Clients(run, nodes.addresses, recorder, nodes.mounts, token)
        stack.callback(nodes.clients.close)
        recovery = asyncio.run(_run(run, nodes, recorder))
    run.save("recovery.json", [*recovery, *alarms(run, nodes.damaged_logs)])


def _use_cluster(run: Run) -> None:
    """Let clients use a user's cluster, and save what happened in the folder of the run."""
    options = run.options
    with ExitStack() as stack:
        recorder = Recorder(run.history)
        stack.callback(recorder.close)
        mounts = start_mounts(run, options.cluster, recorder, stack)
        clients = Clients(run, options.cluster, recorder, mounts)
        stack.callback(clients.close)
        recovery = asyncio.run(clients.play(lambda _: asyncio.sleep(options.time_s)))
    run.save("recovery.json", [*recovery, *alarms(run)])


async def _await_store(addresses: str, token: str) -> None:
    """Wait until the cluster has marked its store. A new SeaweedFS stalls the first uploads."""
    async with nokv.connect(addresses, config=PATIENT, token=token) as fs:
        store = open_store(fs.core.volume)
        try:
            await await_volume(store, fs.core.volume.volume, STORE_S)
        finally:
            await store.close()


async def _keep_history(addresses: str, token: str) -> None:
    """Let history reach 12 seconds: beyond the grace period, but not beyond the last checks."""
    async with nokv.connect(addresses, config=PATIENT, token=token) as fs:
        await set_history(fs.core, is_on=True, minute_s=0.25, hour_s=0.5)


def judge(run: Run) -> Verdict:
    """Check the history of a run, and save the verdict.

    Raises:
        ConfigError: the history is damaged.
    """
    recovery = run.recovery if run.is_complete else ()
    outcome, findings = Outcome.HELD, []
    for old in ("verdict.json", "junit.xml"):
        (run.path / old).unlink(missing_ok=True)
    _drop_partial(run.history)
    try:
        findings = WORKLOADS[run.options.workload].check(run.history)
    except Unknown:
        outcome = Outcome.UNKNOWN
    except HistoryError as error:
        raise ConfigError(f"{run.history} is damaged: {error}") from None
    if run.is_complete:  # Otherwise the last faults may be missing.
        recovery = (*unexplained(run), *recovery)
    if findings or recovery:
        outcome = Outcome.VIOLATION
    elif not _was_answered(run.history) or WORKLOADS[run.options.workload].is_void(run.history):
        outcome = Outcome.NO_PROGRESS
    elif not run.is_complete:
        outcome = Outcome.UNKNOWN
        recovery = (Finding("The run was interrupted before the cluster could recover."),)
    only_deadlines = bool(recovery) and all(one.is_deadline for one in (*recovery, *findings))
    verdict = Verdict(outcome, recovery, tuple(findings), only_deadlines)
    run.save("verdict.json", verdict)
    write_page(run, verdict)
    write_junit(run, verdict)
    return verdict


def _drop_partial(history: Path) -> None:
    """Remove a last record that is incomplete, because the disk was full or the machine ended."""
    whole = history.read_bytes().rfind(b"\n") + 1
    if whole < history.stat().st_size:
        os.truncate(history, whole)


def _was_answered(history: Path) -> bool:
    """Return whether a client did anything besides preparing and ending the workload."""
    with history.open(encoding="utf-8") as lines:
        records = map(json.loads, lines)
        return any(one["type"] == "ok" and one["process"] > PROCESSES for one in records)


async def _run(run: Run, nodes: Cluster, recorder: Recorder) -> list[Finding]:
    options = run.options
    planned = plan_all(options.nemesis, options.nodes, options.time_s, random.Random(options.seed))
    # With the few default threads of a small machine, the groups would wait for each other.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(NEMESES)))
    faults: list[Fault] = []
    found: list[Finding] = []

    def note(fault: Fault) -> None:
        faults.append(fault)
        faults.sort(key=lambda one: one.begun_s)
        run.save("faults.json", faults)  # at once, because the run may be interrupted

    async def disturb(client: Client) -> None:
        end_s = recorder.now_s() + options.time_s
        async with asyncio.TaskGroup() as tasks:
            for group in sorted({NEMESES[one.name].group for one in planned}):
                own = [one for one in planned if NEMESES[one.name].group == group]
                tasks.create_task(harm(nodes, recorder, own, end_s, note, found))
        ended = [node for node in nodes.nodes if not nodes.local.is_running(node)]
        if 2 * len(ended) > len(nodes.nodes):
            raise _Stuck(f"The nodes {ended} have ended by themselves.")
        found.extend(await _recover(nodes, client))
        await asyncio.sleep(end_s - recorder.now_s())
        if WORKLOADS[options.workload].loses_nodes:
            disaster = Disaster(nodes, client)
            await disaster.run()
            found.extend(disaster.findings)
            for fault in disaster.faults:
                note(fault)

    try:
        at_end = await nodes.clients.play(disturb)
    except _Stuck as error:
        return [*found, Finding(str(error))]
    except MAYBE as error:
        return [*found, Finding(f"A request got no answer while there was no fault: {error}")]
    return found + at_end


async def play[T](
    workload: Workload,
    addresses: str,
    recorder: Recorder,
    seed: int,
    meanwhile: Callable[[Client], Awaitable[T]],
    connect: Connect = nokv.connect,
    secret: str = "",
) -> T:
    """Let clients do their work in this process until `meanwhile` returns, and return its result.

    It gets a client with a long deadline. `Clients.play` does the same with processes.
    """
    rng = random.Random(seed)
    async with AsyncExitStack() as stack:
        clients = []
        for number, deadline_s in enumerate((60.0, *DEADLINES_S)):
            config = nokv.ClientConfig(deadline_s=deadline_s, agent=f"campaign-{number}")
            fs = await stack.enter_async_context(connect(addresses, config=config, token=secret))
            own = random.Random(rng.getrandbits(64))
            clients.append(Client(f"c{number}", addresses, fs, own, recorder, connect=connect))
        first, *others = clients
        await workload.begin(first)
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            for client in others:
                tasks.create_task(use(workload, client, stop))
            try:
                result = await meanwhile(first)
            finally:
                stop.set()
        first.errors.clear()
        await workload.finish(first)
    return result


async def harm(
    nodes: Cluster,
    recorder: Recorder,
    planned: list[Planned],
    end_s: float,
    note: Callable[[Fault], None],
    found: list[Finding],
) -> None:
    """Let the faults of one group happen, one after the other.

    On a slow machine they take longer than planned. After `end_s`, only those begin whose kind has
    not acted yet.
    """
    missing = {one.name: one for one in planned}

    async def act(one: Planned) -> None:
        kind, node = NEMESES[one.name], one.node
        if not node:
            node = await asyncio.to_thread(nodes.leader_or, nodes.nodes[0])
        elif "node" in kind.harms:
            node = nodes.nodes[node - 1]
        nemesis, from_s = kind(nodes, node), recorder.now_s()
        try:
            await asyncio.to_thread(nemesis.begin)
            await asyncio.sleep(one.lasts_s)
            await asyncio.to_thread(nemesis.end)
        except NokvError as error:  # For example, a node did not start again.
            text = f"{one.name} of {nemesis.harms.format(nemesis.node)}: {error}"
            found.append(Finding(text))
        finally:
            if nemesis.has_acted:
                missing.pop(one.name, None)
                times = round(from_s, 3), round(recorder.now_s(), 3)
                note(Fault(one.name, nemesis.harms.format(nemesis.node), *times, nemesis.effect))

    planned_s = 0.0
    for one in planned:
        gap_s, planned_s = one.at_s - planned_s, one.at_s + one.lasts_s
        if recorder.now_s() + gap_s <= end_s or one.name in missing:
            await asyncio.sleep(gap_s)
            await act(one)
    for one in list(missing.values()) * ATTEMPTS:
        if one.name in missing:
            await asyncio.sleep(GAP_S[1])
            await act(one)
    found.extend(Finding(f"{name} did not succeed in {ATTEMPTS} attempts.") for name in missing)


# ---------------------------------------------------------------- after the faults


async def _recover(nodes: Cluster, client: Client) -> list[Finding]:
    """Check that the cluster works again soon."""
    found: list[Finding] = []
    begun_s = time.monotonic()
    try:
        async with asyncio.timeout(DIGEST_S):
            while not await _write(client):  # noqa: ASYNC110  nobody reports it
                await asyncio.sleep(0.05)
    except (TimeoutError, NokvError) as error:
        reason = str(error) or f"no answer within {DIGEST_S:g} s"
        raise _Stuck(f"No command succeeded after the faults: {reason}") from None
    needed_s = time.monotonic() - begun_s
    if needed_s > COMMAND_S:
        text = f"The first command after the faults took {needed_s:.1f} s, not {COMMAND_S:g} s."
        found.append(Finding(text, is_deadline=True))
    try:
        async with asyncio.timeout(DIGEST_S):
            await asyncio.to_thread(nodes.local.wait_ready, nodes.nodes, DIGEST_S)
            leader = await asyncio.to_thread(nodes.local.leader, DIGEST_S)
            addresses = {one.node: one.rpc_address for one in nodes.local.members}
            replies = await compare_digests(addresses[leader], addresses)
    except (TimeoutError, NokvError) as error:
        reason = f": {error}" if str(error) else "."
        text = f"The nodes did not reach one state within {DIGEST_S:g} s{reason}"
        found.append(Finding(text))
    else:
        if len({reply.digest for reply in replies.values()}) > 1:
            found.append(Finding("The nodes have different states at the same log index."))
    return found


async def _write(client: Client) -> bool:
    """Write a file. Return False if the nodes have not noticed yet that their disks have space."""
    try:
        await client.fs.write_bytes("/recovered", b"")
    except NoSpace:
        return False
    return True


def alarms(run: Run, damaged: Sequence[tuple[Path, range]] = ()) -> Iterator[Finding]:
    """Yield log lines that no fault may cause, except in the `damaged` bytes of logs.

    A node on a full disk may report that and end.
    """
    has_full_disk = "full-disk" in run.options.nemesis
    for log in sorted(run.cluster.glob("*/log")):
        end = 0
        for raw in log.read_bytes().splitlines(keepends=True):
            start, end, line = end, end + len(raw), raw.decode(errors="replace").rstrip()
            if has_full_disk and "no space left on" in line.lower():
                continue
            if any(log == path and start in part for path, part in damaged):
                continue
            if any(text in line for text in ALARMS):
                yield Finding(f"{log.parent.name} logged: {line[:500]}")
