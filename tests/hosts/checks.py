"""What an operator would look at on the machines."""

from __future__ import annotations

import json

from tests.hosts.machines import Machine, Network, until

CONFIG = "--config /etc/nokv/node.toml"
WITH_KEYS = "set -a; . /etc/nokv/environment; set +a\n"


def status(network: Network) -> list[dict]:
    lines = network.nodes[0].attempt(f"nokv status --json {CONFIG}").stdout.splitlines()
    return [json.loads(line) for line in lines]


def wait_until_ready(network: Network) -> None:
    until(lambda: [one["ready"] for one in status(network)] == [True] * 3, "all nodes are ready")


def node_processes(network: Network) -> list[str]:
    return [one.run("systemctl show nokv -P InvocationID") for one in network.nodes]


def stats(machine: Machine, path: str) -> dict:
    return json.loads(machine.run(f"nokv stats --json {path}"))


def check_units(network: Network) -> None:
    """Check that systemd has loaded the units of the installed version."""
    for node in network.nodes:
        node.run("nokv config unit | diff - /etc/systemd/system/nokv.service")
        assert node.run("systemctl show nokv -P NeedDaemonReload") == "no"
    network.compute.run("nokv config mount-unit | diff - /etc/systemd/system/nokv-mount@.service")
