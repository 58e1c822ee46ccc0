"""The clients of a campaign. Each is a process, so that it can be killed and suspended.

`python -m nokv_campaign.clients SPEC` is such a process. It works until its input ends.
"""

from __future__ import annotations

import asyncio
import os
import random
import select
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

import nokv
from nokv.errors import NokvError
from nokv.parent_death import set_parent_death_signal
from nokv_campaign.environments import of_machine
from nokv_campaign.mounts import Mount
from nokv_campaign.record import PROCESSES, Client, Recorder
from nokv_campaign.runs import Run
from nokv_campaign.workloads import WORKLOADS
from nokv_campaign.workloads.workload import Finding, Workload

DEADLINES_S: Final = (10.0, 3.0, 1.0, 10.0, 3.0)
"""Of the clients. The short ones give up during an election, so some outcomes stay unknown."""
PATIENT: Final = nokv.ClientConfig(deadline_s=60.0, agent="campaign")
SESSION_S: Final = 8.0
"""A client that is suspended for longer loses its session, and its locks with it."""
PAUSE_S: Final = 0.01
"""Between two operations of a client, so that the machine has time for the nodes."""
STOP_S: Final = 180.0
"""For the last step of a client, which may be a whole training job on a busy machine."""
SECRET: Final = "CAMPAIGN_SECRET"
"""The variable that passes the admin secret to a client, if its workload needs it."""


class Spec(msgspec.Struct, frozen=True):
    """What a client does."""

    workload: str
    name: str
    cluster: str
    deadline_s: float
    seed: str
    history: str
    begun_ns: int
    processes: int
    mount: str


def start_mounts(run: Run, cluster: str, recorder: Recorder, stack: ExitStack) -> list[Mount]:
    """Start the mounts of a run's workload. The stack ends them."""
    workload = WORKLOADS[run.options.workload]()

    async def before_mount() -> None:
        async with nokv.connect(cluster, config=PATIENT) as fs:
            await workload.before_mount(Client("c0", cluster, fs, random.Random(0), recorder))

    def prepare() -> None:
        if type(workload).before_mount is not Workload.before_mount:  # Others need no connection.
            asyncio.run(before_mount())

    found, started = [], partial(workload.after_mount, recorder)
    for number in range(workload.mounts):
        folder = run.cluster / f"mount-{number + 1}"
        environ = of_machine(run, folder.name)
        mount = Mount(folder, cluster, workload.mount_options, prepare, started, environ)
        stack.callback(mount.close)
        mount.start()
        found.append(mount)
    return found


class Clients:
    """The processes of all clients. Methods block, and may be called from any thread."""

    def __init__(
        self,
        run: Run,
        cluster: str,
        recorder: Recorder,
        mounts: Sequence[Mount],
        secret: str = "",
    ) -> None:
        self.numbers: Final = tuple(range(1, len(DEADLINES_S) + 1))
        self._run = run
        self._secret = secret if WORKLOADS[run.options.workload].needs_secret else ""
        self._options = run.options
        self._cluster = cluster
        self._recorder = recorder
        self._mounts = mounts
        self._started = 0
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    async def play(self, meanwhile: Callable[[Client], Awaitable[object]]) -> list[Finding]:
        """Let the clients work until `meanwhile` returns. It gets a client with a long deadline.

        Return what did not work when everything was read at the end.
        """
        workload = WORKLOADS[self._options.workload]()
        async with nokv.connect(self._cluster, config=PATIENT, token=self._secret) as fs:
            rng = random.Random(self._options.seed)
            client = Client("c0", self._cluster, fs, rng, self._recorder)
            await workload.begin(client)
            for number in self.numbers:
                self.start(number)
            await meanwhile(client)
            if hanging := await asyncio.to_thread(self.stop):
                return [Finding(f"Client {number} did not end.") for number in hanging]
            client.errors.clear()
            await workload.finish(client)
        return [Finding(f"After the faults had ended: {error}") for error in client.errors]

    def start(self, number: int) -> None:
        """Start a client, which does not continue the work of an earlier one."""
        self._started += 1
        on_mount = self._mounts and number < self.numbers[-1]  # The last one uses no mount.
        mount = self._mounts[number % len(self._mounts)] if on_mount else None
        spec = Spec(
            workload=self._options.workload,
            name=f"c{self._started}",
            cluster=self._cluster,
            deadline_s=DEADLINES_S[number - 1],
            seed=f"{self._options.seed} {self._started}",
            history=str(self._recorder.path),
            begun_ns=self._recorder.begun_ns,
            processes=self._started * PROCESSES,
            mount=str(mount.directory) if mount else "",
        )
        command = [sys.executable, "-m", __name__, msgspec.json.encode(spec).decode()]
        folder = self._run.cluster / f"client-{number}"
        folder.mkdir(exist_ok=True)
        with (folder / "log").open("ab") as log:
            self._processes[number] = subprocess.Popen(
                [*(mount.enter if mount else ()), *command],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=os.environ | of_machine(self._run, folder.name) | {SECRET: self._secret},
                start_new_session=True,
            )

    def kill(self, number: int) -> None:
        """Kill a client in the middle of its work."""
        process = self._processes[number]
        process.kill()
        process.wait()
        assert process.stdin is not None
        process.stdin.close()

    def pause(self, number: int) -> None:
        """Suspend a client."""
        _signal(self._processes[number], signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """Continue a suspended client."""
        _signal(self._processes[number], signal.SIGCONT)

    def stop(self) -> list[int]:
        """Let all clients finish what they do. Return those that do not end."""
        hanging, end_s = [], time.monotonic() + STOP_S
        for process in self._processes.values():
            assert process.stdin is not None
            process.stdin.close()
        for number, process in self._processes.items():
            try:
                process.wait(max(0.0, end_s - time.monotonic()))
            except subprocess.TimeoutExpired:
                hanging.append(number)
        return hanging

    def close(self) -> None:
        """Kill the clients that still run, and the mounts, which some of them may wait for."""
        for process in self._processes.values():
            process.kill()
        for mount in self._mounts:
            mount.kill()
        for number in self._processes:
            self.kill(number)


def _signal(client: subprocess.Popen[bytes], number: int) -> None:
    """Send a signal to a client, and to the job that works for it."""
    client.send_signal(number)
    if client.returncode is None:
        with suppress(FileNotFoundError, ProcessLookupError):
            for job in Path(f"/proc/{client.pid}/task/{client.pid}/children").read_text().split():
                os.kill(int(job), number)


# ---------------------------------------------------------------- in the process


async def use(workload: Workload, client: Client, stop: asyncio.Event) -> None:
    """Let a client work until `stop`."""
    while not stop.is_set():
        await workload.step(client)
        await asyncio.sleep(PAUSE_S)


async def _work(spec: Spec) -> None:
    loop, stop = asyncio.get_running_loop(), asyncio.Event()

    def end() -> None:
        loop.remove_reader(sys.stdin)
        stop.set()

    loop.add_reader(sys.stdin, end)
    recorder = Recorder(Path(spec.history), begun_ns=spec.begun_ns, processes=spec.processes)
    config = nokv.ClientConfig(
        deadline_s=spec.deadline_s, agent=f"campaign-{spec.name}", session_ttl_s=SESSION_S
    )
    while not stop.is_set():
        async with AsyncExitStack() as stack:
            try:
                connecting = nokv.connect(spec.cluster, config=config, token=os.environ[SECRET])
                fs = await stack.enter_async_context(connecting)
            except NokvError:  # The cluster does not answer at the moment.
                continue
            mount = Path(spec.mount) if spec.mount else None
            client = Client(spec.name, spec.cluster, fs, random.Random(spec.seed), recorder, mount)
            await use(WORKLOADS[spec.workload](), client, stop)
            # A client that has not recovered from the faults hangs here, which `play` reports.
            await fs.within(2 * STOP_S).stat(WORKLOADS[spec.workload].top)


def _die_with_parent() -> None:
    """Let the kernel kill this process when its parent ends, even if it is suspended then."""
    set_parent_death_signal(signal.SIGKILL)
    if select.select([sys.stdin], [], [], 0)[0]:  # it has ended already, or has stopped its clients
        sys.exit()


if __name__ == "__main__":
    _die_with_parent()
    asyncio.run(_work(msgspec.json.decode(sys.argv[1], type=Spec)))
