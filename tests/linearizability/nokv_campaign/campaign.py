"""One run: clients use a cluster, faults harm it, and at the end everything is checked."""

from __future__ import annotations

import asyncio
import json
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack
from pathlib import Path
from typing import Final, Protocol, TypeVar

import nokv
from nokv.client.fs import AsyncClient
from nokv.errors import ConfigError, NokvError, NoSpace
from nokv.testing.evidence import compare_digests
from nokv_campaign import cluster
from nokv_campaign.clients import DEADLINES_S, PATIENT, Clients, start_mounts, use
from nokv_campaign.cluster import Cluster
from nokv_campaign.disks import small_disks
from nokv_campaign.histories import HistoryError
from nokv_campaign.junit import write_junit
from nokv_campaign.mounts import check_mounts
from nokv_campaign.nemeses import NEMESES, Planned, plan_all
from nokv_campaign.page import write_page
from nokv_campaign.record import PROCESSES, Client, Recorder
from nokv_campaign.runs import Fault, Outcome, Run, Verdict
from nokv_campaign.workloads import WORKLOADS
from nokv_campaign.workloads.workload import Finding, Unknown, Workload

T = TypeVar("T")


class Connect(Protocol):
    """Connects a client, like `nokv.connect`."""

    def __call__(
        self, cluster: str, /, *, config: nokv.ClientConfig
    ) -> AbstractAsyncContextManager[AsyncClient]:
        """Return the client for an `async with` block."""


COMMAND_S: Final = 5.0
"""After the faults have ended, a majority must take a command within this time."""
DIGEST_S: Final = 60.0
"""And all nodes must reach one state within this time."""


def run_campaign(run: Run) -> Verdict:
    """Do a run in its folder, and return the verdict."""
    options = run.options
    if WORKLOADS[options.workload].mounts:
        check_mounts()
    with run.running():
        if options.hosts == "containers":
            from nokv_campaign import containers

            containers.run_inside(run)
        else:
            with ExitStack() as stack:
                if "full-disk" in options.nemesis:
                    data = [run.cluster / f"node-{n + 1}" / "data" for n in range(options.nodes)]
                    stack.enter_context(small_disks(data))
                harm_cluster(run, stack.enter_context(cluster.running(run.cluster, options.nodes)))
    return judge(run)


def harm_cluster(run: Run, nodes: Cluster) -> None:
    """Harm a cluster while clients use it, and save what happened in the folder of the run."""
    if run.options.shards > 1:
        token = nodes.local.folder.token
        with nokv.connect_sync(nodes.addresses, config=PATIENT, token=token) as fs:
            fs.shards.mkdir(WORKLOADS[run.options.workload].top, fs.shards.add())
    with ExitStack() as stack:
        recorder = Recorder(run.history)
        stack.callback(recorder.close)
        nodes.mounts = start_mounts(run, nodes.addresses, recorder, stack)
        nodes.clients = Clients(run, nodes.addresses, recorder, nodes.mounts)
        stack.callback(nodes.clients.close)
        recovery = asyncio.run(_run(run, nodes, recorder))
    run.save("recovery.json", [*recovery, *_alarms(run)])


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
    if findings or recovery:
        outcome = Outcome.VIOLATION
    elif not _was_answered(run.history) or WORKLOADS[run.options.workload].is_void(run.history):
        outcome = Outcome.NO_PROGRESS
    elif not run.is_complete:
        outcome = Outcome.UNKNOWN
        recovery = (Finding("The run was interrupted before the cluster could recover."),)
    verdict = Verdict(outcome, recovery, tuple(findings))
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
        found.extend(await _recover(nodes, client))
        await asyncio.sleep(end_s - recorder.now_s())

    errors = await nodes.clients.play(disturb)
    found += [Finding(f"After the faults had ended: {error}") for error in errors]
    return found


async def play(
    workload: Workload,
    addresses: str,
    recorder: Recorder,
    seed: int,
    meanwhile: Callable[[Client], Awaitable[T]],
    connect: Connect = nokv.connect,
) -> T:
    """Let clients do their work in this process until `meanwhile` returns, and return its result.

    It gets a client with a long deadline. `Clients.play` does the same with processes.
    """
    rng = random.Random(seed)
    async with AsyncExitStack() as stack:
        clients = []
        for number, deadline_s in enumerate((60.0, *DEADLINES_S)):
            config = nokv.ClientConfig(deadline_s=deadline_s, agent=f"campaign-{number}")
            fs = await stack.enter_async_context(connect(addresses, config=config))
            own = random.Random(rng.getrandbits(64))
            clients.append(Client(f"c{number}", addresses, fs, own, recorder))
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
    """Let the faults of one group happen, one after the other. None begins after `end_s`."""
    begun_s = recorder.now_s()
    for one in planned:
        await asyncio.sleep(begun_s + one.at_s - recorder.now_s())
        if recorder.now_s() > end_s:  # On a slow machine, the faults before it took longer.
            return
        node = one.node or await asyncio.to_thread(nodes.leader_or, 1)
        nemesis = NEMESES[one.name](nodes, node)
        harmed = nemesis.harms.format(nemesis.node)
        from_s = recorder.now_s()
        try:
            await asyncio.to_thread(nemesis.begin)
            await asyncio.sleep(one.lasts_s)
            await asyncio.to_thread(nemesis.end)
        except NokvError as error:  # For example, a node did not start again.
            found.append(Finding(f"{one.name} of {harmed}: {error}"))
        finally:
            note(Fault(one.name, harmed, round(from_s, 3), round(recorder.now_s(), 3)))
        # On a slow machine it took longer. The clients have their time until the next one.
        begun_s = max(begun_s, recorder.now_s() - one.at_s - one.lasts_s)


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
        found.append(Finding(f"No command succeeded after the faults: {error}"))
    needed_s = time.monotonic() - begun_s
    if needed_s > COMMAND_S:
        text = f"The first command after the faults took {needed_s:.1f} s, not {COMMAND_S:g} s."
        found.append(Finding(text))
    try:
        async with asyncio.timeout(DIGEST_S):
            await asyncio.to_thread(nodes.local.wait_ready, None, DIGEST_S)
            leader = await asyncio.to_thread(nodes.local.leader, DIGEST_S)
            addresses = {one.node: one.rpc_address for one in nodes.local.members}
            replies = await compare_digests(addresses[leader], addresses)
    except (TimeoutError, NokvError) as error:
        reason = f": {error}" if str(error) else "."
        found.append(Finding(f"The nodes did not reach one state within {DIGEST_S:g} s{reason}"))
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


def _alarms(run: Run) -> Iterator[Finding]:
    """Yield log lines that no fault may cause. A node on a full disk may say so and end."""
    has_full_disk = "full-disk" in run.options.nemesis
    for log in sorted(run.cluster.glob("*/log")):
        for line in log.read_text(encoding="utf-8", errors="replace").splitlines():
            if has_full_disk and "no space left on the disk" in line:
                continue
            if '"critical"' in line or "Traceback" in line:
                yield Finding(f"{log.parent.name} logged: {line[:500]}")
