"""Follow the manual on the machines. Commands come from its pages; only its prose is coded here."""

from __future__ import annotations

import re
import subprocess
import tarfile
import textwrap
from pathlib import Path

from tests.hosts import checks, software
from tests.hosts.checks import WITH_KEYS
from tests.hosts.machines import Machine, Network
from tests.hosts.services import ENDPOINT, KEYS

BLOCK = re.compile(r"^```\w+\n((?s:.*?))^```|(?<=\n\n)((?:    .*\n)+)", re.MULTILINE)
ENVIRONMENT = "".join(f"{name}={value}\n" for name, value in KEYS.items())


class Page:
    """The code blocks of a page in a source archive."""

    def __init__(self, source: Path, name: str) -> None:
        top = source.name.removesuffix(".tar.gz")
        with tarfile.open(source) as archive:
            text = archive.extractfile(f"{top}/docs/guides/operations/{name}").read().decode()
        self.blocks = [textwrap.dedent("".join(one)) for one in BLOCK.findall(text)]
        self.unused = set(self.blocks)

    def __getitem__(self, part: str) -> str:
        """Return the first block that contains a text."""
        found = [one for one in self.blocks if part in one]
        assert found, f"no block has {part!r}"
        self.unused.discard(found[0])
        return found[0]


def clone(machines: list[Machine], source: Path) -> None:
    """Put the repository into root's home, and give pip a folder instead of an index."""
    wheels = subprocess.check_output(["tar", "-cC", software.dependencies(), "."])
    for machine in machines:
        machine.run("tar -xz --strip-components 1", source.read_bytes())
        machine.run("mkdir /srv/wheels; tar -xC /srv/wheels", wheels)
        machine.write("/etc/pip.conf", "[global]\nno-index = true\nfind-links = /srv/wheels\n")


def certs(folder: Path, *arguments: str) -> None:
    subprocess.run([software.BIN / "nokv", "certs", *arguments, "--dir", folder], check=True)


def give_certificate(machine: Machine, folder: Path, holder: str, name: str, owner: str) -> None:
    if not (folder / f"{holder}.crt").exists():
        certs(folder, *holder.split("-"))
    machine.write("/etc/nokv/ca.crt", (folder / "ca.crt").read_text())
    for kind in ("crt", "key"):
        machine.write(f"/etc/nokv/{name}.{kind}", (folder / f"{holder}.{kind}").read_text())
    machine.run(f"chown {owner} /etc/nokv/{name}.key; chmod 600 /etc/nokv/{name}.key")


def with_endpoint(command: str) -> str:
    return f"{WITH_KEYS}{command.rstrip()} --endpoint {ENDPOINT}"


def install_node(node: Machine, page: Page) -> None:
    node.run(page["useradd"])
    own = re.sub(r"(10\.0\.0\.|node-)1", rf"\g<1>{node.number}", page["[peer]"])
    example = re.sub(r"\[(peer|rpc)\]\nlisten.*", "", node.run("cat /etc/nokv/node.toml"))
    node.write("/etc/nokv/node.toml", f"{example}\n{own}")
    node.run("install -g nokv -m 640 /dev/stdin /etc/nokv/environment", ENVIRONMENT.encode())


def deploy(network: Network, page: Page) -> None:
    for node in network.nodes:
        install_node(node, page)
    first, *others = network.nodes
    printed, folder = first.run(with_endpoint(page["--join-file"])), network.folder / "certs"
    certs(folder, "init", "--cluster", re.search("[0-9a-f]{32}", printed)[0])
    for node in others:
        node.write("join.json", first.run("cat join.json"))
        node.run(page["--join join.json"].replace("--node 2", f"--node {node.number}"))
    for node in network.nodes:
        give_certificate(node, folder, f"node-{node.number}", f"node-{node.number}", "nokv")
        node.run(page["systemctl enable"])
    checks.wait_until_ready(network)


def install_client(network: Network, page: Page) -> None:
    compute = network.compute
    compute.run(page["-m venv"])
    variables = re.sub(r"(\w+)=\.\.\.", lambda one: f"{one[1]}={KEYS[one[1]]}", page["TLS_CA="])
    compute.run("install -D -m 600 /dev/stdin /etc/nokv/environment", variables.encode())
    append(compute, "/etc/nokv/environment", "AWS_EC2_METADATA_DISABLED=true\n")
    give_certificate(compute, network.folder / "certs", "client-gpu1", "client", "root")


def append(machine: Machine, path: str, text: str) -> None:
    machine.run(f"cat >> {path}", text.encode())
