"""A drill: six incidents, while a job writes.

Each time, the commands of the table in troubleshooting.md name the cause, and their remedy works.
Prometheus has the unchanged rules, so an alert takes up to five minutes.
"""

import json
import re

import pytest
from tests.hosts import checks, services
from tests.hosts.checks import WITH_KEYS
from tests.hosts.job_units import start_jobs, wait_for_checkpoints
from tests.hosts.machines import boot, until
from tests.hosts.playbook import Playbook

pytestmark = pytest.mark.hosts

JOBS = ["ai"]
ALERT_S = 420
MOUNT_PORT = 7401
FLOOD = """
import os

while True:
    os.mkdir("/mnt/other/flood/a")
    os.rmdir("/mnt/other/flood/a")
"""


@pytest.fixture(scope="module")
def playbook(network, wheel):
    playbook, compute = Playbook(network, wheel), network.compute
    playbook.variables["nokv_environment"] = services.add_bucket_user(network)
    metrics = f"{compute.address}:{MOUNT_PORT}"
    playbook.variables["nokv_mounts"] = [
        {"path": "/mnt/ai", "subdir": "/runs", "options": f"metrics={metrics}"},
        {"path": "/mnt/other", "subdir": "/runs"},
    ]
    playbook.run()
    compute.run("useradd --uid 2001 alice; chmod 777 /mnt/ai")
    services.start_prometheus(network, [metrics, *(f"{one.address}:7301" for one in network.nodes)])
    start_jobs(compute, JOBS)
    return playbook


@pytest.fixture(autouse=True)
def job_loses_nothing(network, playbook):  # noqa: ARG001 - it starts the job
    wait_for_checkpoints(network.compute, JOBS)
    yield
    checks.wait_until_ready(network)
    wait_for_checkpoints(network.compute, JOBS)
    network.compute.run("sed s,/mnt/ai/,/mnt/other/, ai.ledger | sha256sum --check --quiet")


def first_failure(machine):
    """Return the first failure that `nokv doctor` finds, or None."""
    done = machine.attempt("nokv doctor --json")
    findings = [json.loads(line) for line in done.stdout.splitlines()]
    failures = [one for one in findings if one["level"] == "failure"]
    assert done.returncode == bool(failures), done.stderr
    return failures[0] if failures else None


def wait_for_alert(network, name, labels=""):
    firing = f'ALERTS{{alertname="{name}", alertstate="firing", {labels}}}'
    until(lambda: services.query(network, firing), f"{name} fires", within_s=ALERT_S)


def wait_until_quiet(network):
    urgent = 'ALERTS{alertname="NoKVNodeMissing"} or ALERTS{severity="critical"}'
    until(lambda: not services.query(network, urgent), "the alerts end")
    assert not first_failure(network.nodes[0])


def replace(playbook, machine, advice, number):
    playbook.inventory["nokv_nodes"]["hosts"][machine.name]["nokv_node"] = number
    playbook.run(*re.search(r"(-e) (nokv_replace=\d+)", advice).groups())


def start_as_alice(machine, unit, command):
    """Start a program, and return its process id."""
    machine.run(f"systemd-run --unit {unit} --uid alice {command}")
    return int(machine.run(f"systemctl show -P MainPID {unit}"))


def test_a_client_floods_the_cluster(network):
    first, compute = network.nodes[0], network.compute

    def busiest():
        return json.loads(first.run("nokv status --clients --json").splitlines()[0])

    compute.run("install -d -o alice /mnt/other/flood")
    compute.write("/srv/flood.py", FLOOD)
    pid = start_as_alice(compute, "flood", "python3 /srv/flood.py")
    until(lambda: "/mnt/other" in busiest()["agent"], "the mount leads the list")
    assert (busiest()["host"], busiest()["certificate"]) == (compute.address, compute.name)
    found = checks.stats(compute, "/mnt/other")["busiest"]
    process = found["processes"][0]
    assert (process["pid"], process["uid"], found["directories"][0][0]) == (pid, 2001, "/flood")
    compute.run(f"kill {process['pid']}")
    until(lambda: "/mnt/other" not in busiest()["agent"], "the flood has ended")


def test_a_client_forgets_a_lock(network):
    first, compute = network.nodes[0], network.compute

    def locks():
        rows = [json.loads(line) for line in first.run("nokv locks /runs --json").splitlines()]
        return {one["state"]: one for one in rows if one["path"] != "/runs/log"}  # The job has it.

    for remedy in ("kill", "evict"):
        path = f"{remedy}.lock"
        pid = start_as_alice(compute, remedy, f"flock --no-fork /mnt/other/{path} sleep 1d")
        until(lambda: "holds" in locks(), "the lock is listed")
        compute.run(f"systemd-run --unit after-{remedy} flock /mnt/ai/{path} touch /srv/{path}")
        until(lambda: "waits" in locks(), "the waiter is listed")
        holder = locks()["holds"]
        assert (holder["path"], holder["uid"], holder["pid"]) == (f"/runs/{path}", 2001, pid)
        assert (holder["client"]["host"], holder["client"]["mount"]) == ("gpu1", "/mnt/other")
        if remedy == "kill":
            compute.run(f"kill {holder['pid']}")
        else:
            first.run(f"nokv evict {holder['client']['id']}")
        compute.run(f"timeout 60 sh -c 'until [ -e /srv/{path} ]; do sleep 0.1; done'")
        until(lambda: "holds" not in locks(), "the waiter has released the lock")
    assert compute.attempt("touch /mnt/other/evicted").returncode
    assert "evicted" in checks.stats(compute, "/mnt/other")["refusal"]
    compute.run(first_failure(compute)["advice"].rpartition("programs: ")[2])
    compute.run("touch /mnt/other/mounted-again; systemctl stop evict")


def test_a_user_removes_files(network):
    compute = network.compute
    compute.run("mkdir -m 777 /mnt/ai/results; echo figures > /mnt/ai/results/table")
    earlier = "nokv stat --at @0s /runs/results/table"
    until(lambda: network.nodes[0].attempt(earlier).returncode == 0, "the history has the file")
    compute.run("runuser -u alice rm /mnt/other/results/table")
    assert "uid 2001 on gpu1" in network.nodes[0].run("nokv history /runs/results")
    for command in "nokv history /runs/results", "cd /mnt/ai; nokv history results":
        assert "uid 2001 on gpu1" in compute.run(command)


def test_the_bucket_refuses_writes(network):
    services.set_policy(network, allows_writes=False)
    try:
        failure = first_failure(network.nodes[0])
        wait_for_alert(network, "NoKVBucketDown")
    finally:
        services.set_policy(network, allows_writes=True)
    assert (" store " in failure["subject"], "AccessDenied" in failure["text"]) == (True, True)
    wait_until_quiet(network)


def test_a_disk_is_damaged(network, playbook):
    node = network.nodes[1]
    node.cut_power()
    with min(node.disk.glob("var/lib/nokv/data/shard-0/log/*.log")).open("r+b") as log:
        log.seek(600)
        log.write(b"\xa5" * 64)
    boot(node)
    assert node.address in first_failure(network.nodes[0])["subject"]
    until(lambda: "damaged" in first_failure(node)["text"], "the doctor names the damage")
    advice = first_failure(node)["advice"]
    wait_for_alert(network, "NoKVNodeMissing", 'peer="2"')

    with pytest.raises(AssertionError, match="/var/lib/nokv/data"):
        replace(playbook, node, advice, 4)  # the playbook wipes nothing
    node.run("systemctl stop nokv; mv /var/lib/nokv/data /var/lib/nokv/damaged")
    replace(playbook, node, advice, 4)
    wait_until_quiet(network)


def test_a_node_is_lost(network, playbook):
    node = network.nodes[2]
    node.replace()
    failure = first_failure(network.nodes[0])
    assert node.address in failure["subject"]

    playbook.variables["nokv_mounts"].append({"path": "/mnt/added"})
    playbook.run("--limit", "nokv_compute")
    network.compute.run("ls /mnt/added/runs/log")
    wait_for_alert(network, "NoKVNodeMissing", 'peer="3"')

    boot(node)
    replace(playbook, node, failure["advice"], 5)
    wait_until_quiet(network)
    assert playbook.run().changes == 0
    network.nodes[0].run(f"{WITH_KEYS} nokv fsck --deep")
