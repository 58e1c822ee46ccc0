"""HDF5, SQLite, a memmap and `datasets.map` work on two default mounts through four faults.

All nodes stop, each mount is paused, and the bucket refuses writes. The programs run throughout.
The same number of steps on the local disk gives the expected results.
"""

import json
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import PIPE

import pytest
from tests.posix.conftest import Namespace
from tests.waiting import until

from nokv.host import mounts
from nokv.local.cluster import LocalCluster
from nokv.types.limits import SESSION_TTL_NS_DEFAULT

pytestmark = [pytest.mark.job, pytest.mark.cluster, pytest.mark.fuse, pytest.mark.timeout(600)]

PROGRAMS = sys.executable, str(Path(__file__).with_name("outage_programs.py"))
AWAY_S, REFUSING_S = SESSION_TTL_NS_DEFAULT / 1e9 + 4, 5
WITHIN_S = 90
STEPS = 3
"""Each program must finish so many steps before and after each fault."""
LAPSED = r"nokv.client: session \w+ has ended"
VARIABLES = {"HF_HUB_OFFLINE": "1", "HF_DATASETS_DISABLE_PROGRESS_BARS": "1", "USE_TORCH": "0"}


class Program:
    """A running program of `outage_programs.py`. Its output is in `logs`."""

    def __init__(self, machine, folder, logs, name, rank=0):
        self.machine, self.name, self.rank = machine, name, rank
        self._out, self._err = (logs / f"{name}-{rank}.{kind}" for kind in ("out", "err"))
        with self._out.open("w") as out, self._err.open("w") as err:
            command = *PROGRAMS, name, str(folder), str(rank)
            self.process = machine.start(*command, stdin=PIPE, stdout=out, stderr=err)

    def __repr__(self):
        return f"{self.name} {self.rank} at step {self.steps}\n{self._err.read_text()}"

    @property
    def steps(self):
        """The number of finished steps; -1 before the program has opened its files."""
        return max(map(int, filter(str.isdigit, self._out.read_text().split())), default=-1)

    def finish(self, steps=0):
        """End the program after at least so many steps, and return its steps and its digest."""
        self.process.communicate(f"{steps}\n", WITHIN_S)
        assert (self.process.returncode, self._err.read_text()) == (0, ""), self
        return self.steps, self._out.read_text().split()[-1]

    def close(self):
        self.process.stdin.close()
        self.process.wait(WITHIN_S)


def wait_for(steps):
    """Wait until each program has finished its number of steps. Fail if one of them ends."""

    def late():
        for program in steps:
            assert program.process.poll() is None, program
        return [program for program, wanted in steps.items() if program.steps < wanted]

    until(lambda: not late(), late, within_s=WITHIN_S)


def run(machine, name, folder):
    done = machine.run(*PROGRAMS, name, str(folder), "0", timeout_s=WITHIN_S)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@contextmanager
def lasting(seconds):
    end_s = time.monotonic() + seconds
    yield
    time.sleep(max(0, end_s - time.monotonic()))


def stop_nodes(cluster):
    for node in cluster.nodes:
        cluster.kill(node)
    time.sleep(AWAY_S)
    for node in cluster.nodes:
        cluster.start_node(node)
    cluster.wait_ready()


def pause(machine, others):
    """Pause a mount. The other programs must continue meanwhile."""
    script = f"import os; print(int(os.getxattr('{machine.directory}', '{mounts.PROCESS_XATTR}')))"
    pid = int(machine.run(sys.executable, "-c", script).stdout)
    machine.shell(f"kill -STOP {pid}")
    with lasting(AWAY_S):
        wait_for({one: one.steps + STEPS for one in others})
    machine.shell(f"kill -CONT {pid}")


def refuse_writes(cluster, machines):
    """Make the bucket read-only, until it has refused each mount and for some seconds more."""

    def failures(machine):
        return json.loads(machine.nokv("stats", str(machine.directory), "--json"))["store_failures"]

    (bucket,) = {one.parent for one in cluster.folder.path.glob("store/**/volume.json")}
    before = {machine: failures(machine) for machine in machines}
    for machine in machines:  # a remount would fail during an upload
        machine.shell(f"mkdir /mnt/ro; mount -Br {bucket} /mnt/ro; mount -B /mnt/ro {bucket}")
    until(lambda: all(failures(one) > before[one] for one in machines), within_s=WITHIN_S)
    time.sleep(REFUSING_S)
    for machine in machines:
        machine.shell(f"umount --lazy {bucket}")


@pytest.mark.allow_logs(LAPSED)
def test_programs_outlast_outages_pauses_and_a_refusing_bucket(tmp_path, monkeypatch, check_log):
    monkeypatch.delenv("NOKV_CACHE_DIR")
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    for name in "a", "b", "logs", "local", "local-logs":
        (tmp_path / name).mkdir()
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster.start(history=True))
        ended = stack.enter_context(ExitStack())  # after the namespaces have killed the programs

        def mount(name):
            machine = stack.enter_context(Namespace(cluster.addresses, tmp_path / name))
            machine.set_variable("XDG_CACHE_HOME", str(tmp_path / name))
            check_log(machine.log)
            machine.mount()
            return machine

        def start(machine, name, rank=0, folder=None, logs=tmp_path / "logs"):
            program = Program(machine, folder or machine.directory, logs, name, rank)
            ended.callback(program.close)
            return program

        a, b = machines = mount("a"), mount("b")
        run(a, "prepare", a.directory)
        writer = start(a, "write_frames")
        others = [start(machines[rank], "commit_rows", rank) for rank in range(2)]
        for name in "fill_table", "map_dataset":
            others += [start(machines[rank % 2], name, rank) for rank in range(4)]
        wait_for({writer: 0})  # HDF5 refuses readers until the writer has turned SWMR on
        reader = start(b, "follow_frames")

        def make_progress():
            steps = {one: one.steps + STEPS for one in (writer, *others)}
            wait_for(steps | {reader: steps[writer]})

        make_progress()
        stop_nodes(cluster)
        make_progress()
        for machine in machines:
            pause(machine, [one for one in (writer, *others) if one.machine is not machine])
            make_progress()
        refuse_writes(cluster, machines)
        make_progress()

        results = {one: one.finish() for one in (writer, *others)}
        results[reader] = reader.finish(writer.steps)
        local = tmp_path / "local"
        run(a, "prepare", local)

        def compare(one):
            again = start(a, one.name, one.rank, local, tmp_path / "local-logs")
            assert again.finish(one.steps) == results[one], one

        with ThreadPoolExecutor(len(results)) as pool:
            list(pool.map(compare, (writer, *others)))
        compare(reader)
        expected = run(a, "show_files", local)
        for machine in machines:
            assert run(machine, "show_files", machine.directory) == expected
            machine.unmount()
            assert len(re.findall(LAPSED, machine.log.read_text())) >= 2  # the outage, the pause
