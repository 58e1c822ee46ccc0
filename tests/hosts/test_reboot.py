"""Jobs keep their checkpoints through an upgrade, reboots, a power cut and a new admin secret."""

import json
import time

import pytest
from tests.hosts import checks, services, software
from tests.hosts.checks import CONFIG, WITH_KEYS
from tests.hosts.job_units import start_jobs, wait_for_checkpoints
from tests.hosts.machines import boot, until
from tests.hosts.playbook import Playbook

pytestmark = pytest.mark.hosts

MOUNTS = {
    "service": {},
    "fstab": {"fstab": True},
    "write-back": {"fstab": True, "options": "write-back,force"},
}
CRITICAL = 'ALERTS{severity="critical", alertstate="firing"}'


def upgrade(network, playbook, wheel):
    until(lambda: services.query(network, "sum(up) == 3"), "Prometheus sees all nodes")
    begun_s = time.monotonic() + 1
    run = playbook.run(nokv_wheel=wheel)
    assert all(wheel.name.split("-")[1] in one["build"] for one in checks.status(network))
    assert [checks.stats(network.compute, f"/mnt/{one}")["reloads"] for one in MOUNTS] == [1] * 3
    assert '"not_reloaded"' not in run.output
    checks.check_units(network)
    window = f"[{int(time.monotonic() - begun_s)}s:1s]"
    assert services.query(network, f"min_over_time(sum(nokv_shard_ready){window}) >= 2")
    assert services.query(network, f"min_over_time(sum(up){window}) >= 2")


def check_locks_and_checkpoints(network):
    """Ask a node, because a mount could answer from its own memory."""
    first = network.nodes[0]
    for name in MOUNTS:
        listed = first.run(f"{WITH_KEYS} nokv locks /{name}/log --json").splitlines()
        assert [json.loads(line)["state"] for line in listed] == ["holds"], name
        ledger = network.compute.run(f"cat {name}.ledger").replace(" /mnt/", " ")
        first.run(f"{WITH_KEYS} nokv get -r --force /{name} {name}")
        first.write("ledger", ledger + "\n")
        first.run("sha256sum --check --strict --quiet ledger")


def cut_power(network):
    assert not services.query(network, f"last_over_time({CRITICAL}[1h])")
    for machine in reversed(network.machines):
        machine.cut_power()
    until(lambda: services.query(network, CRITICAL), "a critical alert fires")
    boot(*network.machines)
    checks.wait_until_ready(network)
    until(lambda: not services.query(network, CRITICAL), "the alert ends")


def replace_secret(network):
    def is_admitted(secret):
        script = f"{WITH_KEYS} NOKV_TOKEN={secret} nokv token list"
        return network.compute.attempt(script).returncode == 0

    old = network.nodes[0].run(f"nokv token cluster {CONFIG}")
    assert is_admitted(old)
    network.nodes[0].run(f"nokv token rotate {CONFIG}")
    (new,) = {node.run(f"nokv token cluster {CONFIG}") for node in network.nodes}
    assert is_admitted(new)
    assert not is_admitted(old)


def test_jobs_survive_an_upgrade_reboots_and_a_power_cut(network, wheel):
    playbook, compute = Playbook(network, software.released("wheel")), network.compute
    playbook.variables["nokv_mounts"] = [
        {"path": f"/mnt/{name}", "subdir": f"/{name}", **more} for name, more in MOUNTS.items()
    ]
    playbook.run(nokv_python="/usr/bin/python3")  # 3.11, which the upgrade replaces
    assert all("0.5.0" in one["build"] for one in checks.status(network))
    services.start_prometheus(network, [f"{node.address}:7301" for node in network.nodes])
    start_jobs(compute, MOUNTS)
    wait_for_checkpoints(compute, MOUNTS)

    upgrade(network, playbook, wheel)
    wait_for_checkpoints(compute, MOUNTS)
    check_locks_and_checkpoints(network)

    for machine in network.machines:
        machine.shut_down()
        boot(machine)
        checks.wait_until_ready(network)
        wait_for_checkpoints(compute, MOUNTS)
    assert compute.run("cat *.ledger").count("/last-") == len(MOUNTS)

    cut_power(network)
    wait_for_checkpoints(compute, MOUNTS)

    replace_secret(network)
    wait_for_checkpoints(compute, MOUNTS)

    compute.run("systemctl stop 'job@*'; sha256sum --check --strict --quiet *.ledger")
    for machine in network.machines:
        assert not machine.run("systemctl --failed --no-legend")
    assert playbook.run("--limit", "node2,gpu1", nokv_wheel=wheel).changes == 0
