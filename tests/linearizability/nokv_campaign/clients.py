"""The clients of a campaign. Each is a process, so that it can be killed and suspended.

`python -m nokv_campaign.clients SPEC` is such a process. It works until its input ends. That input
has the seconds which it then gets for its last steps.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

import nokv
from nokv.client.fs import AsyncClient
from nokv.errors import NokvError, Unavailable
from nokv.host.parent_death import set_parent_death_signal
from nokv_campaign.environments import of_machine
from nokv_campaign.explaining import describe, unexplained
from nokv_campaign.mounts import Mount
from nokv_campaign.record import PROCESSES, SDK, Client, Error, Recorder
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
AGAIN_S: Final = 0.1
"""Between two attempts to connect, or to complete a last step."""
LAST_S: Final = 120.0
"""For so long after the faults, a client repeats a last step that fails."""
STOP_S: Final = 180.0
"""For the end of a client, whose step may be a whole training job on a busy machine."""
SECRET: Final = "CAMPAIGN_SECRET"
"""The variable that passes the admin secret to a client, if its workload needs it."""


class Spec(msgspec.Struct, frozen=True):
    """What a client does."""

    workload: str
    name: str
    number: int
    parent: int
    cluster: str
    deadline_s: float
    seed: str
    history: str
    begun_ns: int
    processes: int
    mount: str
    workspace: str


def start_mounts(run: Run, cluster: str, recorder: Recorder, stack: ExitStack) -> list[Mount]:
    """Start the mounts of a run's workload. The stack ends them."""
    workload = WORKLOADS[run.options.workload]()

    async def before_mount() -> None:
        async with nokv.connect(cluster, config=PATIENT) as fs:
            client = Client("c0", cluster, fs, random.Random(0), recorder, workspace=run.workspace)
            await workload.before_mount(client)

    def prepare() -> None:
        if type(workload).before_mount is not Workload.before_mount:  # Others need no connection.
            asyncio.run(before_mount())

    options = workload.mount_options
    if mounted := run.workspace + workload.mounted:
        options += ("--subdir", mounted)
    found, started = [], partial(workload.after_mount, recorder)
    for number in range(workload.mounts):
        folder = run.cluster / f"mount-{number + 1}"
        environ = of_machine(run, folder.name)
        mount = Mount(folder, cluster, options, prepare, started, environ)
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
            workspace = self._run.workspace
            client = Client("c0", self._cluster, fs, rng, self._recorder, workspace=workspace)
            await workload.begin(client)
            if workspace and client.errors:
                raise Unavailable(f"the workload could not begin: {client.errors[0]}")
            for number in self.numbers:
                self.start(number)
            await meanwhile(client)
            if workload.loses_batches and (workspace or self._run.faults):
                for mount in self._mounts:
                    await asyncio.to_thread(mount.restart_if_failed)
            # Those of `restore` are gone, and after a wrong error they would only repeat it.
            is_over = workload.loses_nodes or not all(
                one.is_deadline for one in unexplained(self._run)
            )
            if hanging := await self._stop(0.0 if is_over else LAST_S):
                return self._blame(hanging, "did not end")
            failed = [number for number, one in self._processes.items() if one.returncode]
            if failed and not is_over:
                return self._blame(failed, "did not complete a whole step after the faults")
            client.errors.clear()
            with client.attempt("the last checks"):
                await workload.finish(client)
        return [Finding(f"After the faults had ended: {error}") for error in client.errors]

    def _blame(self, numbers: list[int], problem: str) -> list[Finding]:
        """Return a violation for each of these clients, with its last error."""
        last = {error.client: describe(error) for error in self._run.errors}
        return [
            Finding(f"Client {number} {problem}. {last.get(number, 'See its log.')}")
            for number in numbers
        ]

    def start(self, number: int) -> None:
        """Start a client, which does not continue the work of an earlier one."""
        self._started += 1
        on_mount = self._mounts and number < self.numbers[-1]  # The last one uses no mount.
        mount = self._mounts[number % len(self._mounts)] if on_mount else None
        spec = Spec(
            workload=self._options.workload,
            name=f"c{self._started}",
            number=number,
            parent=os.getpid(),
            cluster=self._cluster,
            deadline_s=DEADLINES_S[number - 1],
            seed=f"{self._options.seed} {self._started}",
            history=str(self._recorder.path),
            begun_ns=self._recorder.begun_ns,
            processes=self._started * PROCESSES,
            mount=str(mount.directory) if mount else "",
            workspace=self._run.workspace,
        )
        command = [sys.executable, "-m", __name__, msgspec.json.encode(spec).decode()]
        folder = self._run.cluster / f"client-{number}"
        folder.mkdir(exist_ok=True)
        with (folder / "log").open("ab") as log:
            self._processes[number] = subprocess.Popen(
                [*(mount.enter if mount else ()), *command],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=os.environ | of_machine(self._run, folder.name) | {SECRET: self._secret},
                start_new_session=True,
            )

    def kill(self, number: int) -> None:
        """Kill a client in the middle of its work, with the programs that it has started."""
        process = self._processes[number]
        _kill(process)
        process.wait()
        assert process.stdin is not None
        process.stdin.close()

    def pause(self, number: int) -> None:
        """Suspend a client."""
        _signal(self._processes[number], signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """Continue a suspended client."""
        _signal(self._processes[number], signal.SIGCONT)

    async def _stop(self, last_s: float) -> list[int]:
        """Give all clients so much time for their last steps. Return those that do not end."""
        for process in self._processes.values():
            assert process.stdin is not None
            if process.poll() is None:
                with suppress(BrokenPipeError), process.stdin:
                    process.stdin.write(str(last_s).encode())
        end_s = time.monotonic() + STOP_S
        while True:
            running = [number for number, one in self._processes.items() if one.poll() is None]
            if not running or time.monotonic() > end_s:
                return running
            await asyncio.sleep(PAUSE_S)

    def close(self) -> None:
        """Kill the clients that still run, and the mounts, which some of them may wait for."""
        for process in self._processes.values():
            _kill(process)
        for mount in self._mounts:
            mount.kill()
        for number in self._processes:
            self.kill(number)


def _kill(client: subprocess.Popen[bytes]) -> None:
    if client.returncode is None:  # Otherwise its number may belong to another process.
        with suppress(ProcessLookupError):  # Another thread has just waited for it.
            os.killpg(client.pid, signal.SIGKILL)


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


async def complete(workload: Workload, client: Client, within_s: float) -> bool:
    """Repeat each of the last steps until it has no error. Return False if the time runs out."""
    end_s = client.recorder.now_s() + within_s
    for step in workload.last_steps(client):
        while True:
            client.errors.clear()
            with client.attempt("a last step"):
                await step()
            if not client.errors:
                break
            if client.recorder.now_s() > end_s:
                return False
            await asyncio.sleep(AGAIN_S)
    return True


async def _work(spec: Spec) -> bool:
    """Work until the input ends. Return whether the last steps have succeeded."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()

    def end() -> None:
        loop.remove_reader(sys.stdin)
        stop.set()

    loop.add_reader(sys.stdin, end)
    recorder = Recorder(Path(spec.history), begun_ns=spec.begun_ns, processes=spec.processes)
    workload, mount = WORKLOADS[spec.workload](), Path(spec.mount) if spec.mount else None
    async with await _connect(spec, recorder) as fs:
        client = Client(
            spec.name,
            spec.cluster,
            fs,
            random.Random(spec.seed),
            recorder,
            mount,
            number=spec.number,
            workspace=spec.workspace,
        )
        await use(workload, client, stop)
        # A client that has not recovered from the faults hangs here, which `play` reports.
        await fs.within(2 * STOP_S).stat(client.path(workload.top))
        last_s = float(sys.stdin.read() or 0)
        return not last_s or await complete(workload, client, last_s)


async def _connect(spec: Spec, recorder: Recorder) -> AsyncClient:
    config = nokv.ClientConfig(
        deadline_s=spec.deadline_s, agent=f"campaign-{spec.name}", session_ttl_s=SESSION_S
    )
    while True:
        begun_s = recorder.now_s()
        try:
            return await nokv.connect(spec.cluster, config=config, token=os.environ[SECRET])
        except NokvError as error:
            times = begun_s, recorder.now_s(), spec.deadline_s
            kind = type(error).__name__
            recorder.add_error(Error(spec.number, SDK, "connect", kind, str(error), *times))
            await asyncio.sleep(AGAIN_S)


def main() -> int:
    """Run a client, and return its exit code."""
    spec = msgspec.json.decode(sys.argv[1], type=Spec)
    set_parent_death_signal(signal.SIGKILL)  # The kernel also kills a suspended process.
    if os.getppid() != spec.parent:  # It has ended already.
        return 1
    return 0 if asyncio.run(_work(spec)) else 1


if __name__ == "__main__":
    sys.exit(main())
