"""Run the playbook from the operator's place, with the example inventory."""

from __future__ import annotations

import base64
import json
import os
import re
from pathlib import Path
from typing import NamedTuple

import yaml
from tests.hosts import software
from tests.hosts.machines import NAMESPACES, Network
from tests.hosts.services import ENDPOINT, KEYS

FOLDER = software.ROOT / "deploy/ansible"
PATH = f"{software.BIN.parent / 'ansible/bin'}:{software.BIN}:{os.environ['PATH']}"


class Run(NamedTuple):
    code: int
    output: str

    @property
    def changes(self) -> int:
        counts = re.findall(r" ok=\d+ +changed=(\d+) ", self.output)
        assert counts, self.output
        return sum(map(int, counts))

    @property
    def errors(self) -> str:
        return "\n".join(re.findall(r"^\[ERROR\].*", self.output, re.MULTILINE))


class Playbook:
    """Tests may change `inventory` and `variables` between runs."""

    def __init__(self, network: Network, wheel: Path) -> None:
        self.network, self.certs = network, network.folder / "certs"
        self.inventory = yaml.safe_load((FOLDER / "inventory.example.yml").read_text())
        self.inventory["nokv_compute"]["hosts"] = {
            network.compute.name: {"ansible_host": network.compute.address}
        }
        self.variables = self.inventory["all"]["vars"]
        self.variables |= {
            "ansible_user": "root",
            "ansible_python_interpreter": "/usr/bin/python3",
            "ansible_ssh_common_args": f"-F {network.folder}/ssh_config",
            "nokv_wheel": str(wheel),
            "nokv_dependencies": str(software.dependencies()),
            "nokv_store_options": f"--endpoint {ENDPOINT}",
            "nokv_environment": KEYS,
        }

    def write_inventory(self) -> None:
        (self.network.folder / "inventory.yml").write_text(yaml.safe_dump(self.inventory))

    def attempt(self, *options: str, **variables: object) -> Run:
        """Run the playbook with all details, among which there must be no secret."""
        self.write_inventory()
        before = self._secrets()
        # The namespace ends the ssh connections that Ansible keeps, and that a reboot would break.
        done = self.network.run(
            *(*NAMESPACES, "env", f"PATH={PATH}", "LC_ALL=C.UTF-8"),
            f"ANSIBLE_SSH_CONTROL_PATH_DIR={self.network.folder}",
            *("ansible-playbook", "-i", "inventory.yml", FOLDER / "site.yml", "-vvv", "--diff"),
            *("--extra-vars", json.dumps(variables, default=str), *options),
        )
        run = Run(done.returncode, done.stdout + done.stderr)
        with (self.network.folder / "ansible.log").open("a") as log:
            log.write(run.output)
        shown = run.output + _decoded(run.output)
        leaked = [secret for secret in before | self._secrets() if secret in shown]
        assert not leaked
        return run

    def run(self, *options: str, **variables: object) -> Run:
        run = self.attempt(*options, **variables)
        if run.code:
            raise AssertionError(f"{run.errors}\n{run.output[-5000:]}")
        return run

    def _secrets(self) -> set[str]:
        data = self.network.folder.glob("*/disk/var/lib/nokv/data/*")
        stored = "".join(one.read_text() for one in data if one.name in ("node.json", "keyring"))
        return {
            self.variables["nokv_environment"]["AWS_ACCESS_KEY_ID"],
            self.variables["nokv_environment"]["AWS_SECRET_ACCESS_KEY"],
            *(key.read_text().splitlines()[1] for key in self.certs.glob("*.key")),
            *re.findall("[0-9a-f]{64}", stored),
        }


def _decoded(output: str) -> str:
    """Return the texts in base64, which is how Ansible transfers some contents."""
    found = re.findall(r"(?:[A-Za-z0-9+/]{4}){10,}", output)
    return "".join(base64.b64decode(one).decode("latin-1") for one in found)
