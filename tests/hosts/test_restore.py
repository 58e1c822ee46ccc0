"""The steps of restore.md bring a cluster back on bare machines, after all its nodes are lost."""

import os
import re
import subprocess

import pytest
from tests.hosts import by_hand, checks, software
from tests.hosts.by_hand import Page, append, give_certificate, with_endpoint
from tests.hosts.checks import WITH_KEYS
from tests.hosts.machines import boot

pytestmark = pytest.mark.hosts


def fill_a_cluster(network, source, deploy):
    compute_nodes = Page(source, "compute-nodes.md")
    by_hand.clone(network.machines, source)
    by_hand.deploy(network, deploy)
    by_hand.install_client(network, compute_nodes)
    network.nodes[0].run(compute_nodes["workspace create"])
    append(network.compute, "/etc/fstab", compute_nodes["_netdev"])
    network.compute.run(compute_nodes["mkdir"])
    network.compute.run("systemctl daemon-reload; mount /mnt/ai; cp -r docs /mnt/ai")
    network.nodes[0].run("nokv backup status --wait")


def replace_the_nodes(network, source, deploy):
    for node in network.nodes:
        node.replace()
    boot(*network.nodes)
    by_hand.clone(network.nodes, source)
    for node in network.nodes:
        by_hand.install_node(node, deploy)
        node.run("nokv config unit > /etc/systemd/system/nokv.service")


def renew_certificates(network, page, cluster, folder, nodes):
    script = page["nokv certs init"].replace("ID", cluster).replace("NAME", "gpu1")
    variables = {"PATH": f"{software.BIN}{os.pathsep}{os.defpath}"}
    subprocess.run(["sh", "-ec", script], cwd=folder, env=variables, check=True)
    for node in nodes:
        name = f"node-{node.number}"
        give_certificate(node, folder / "new-certs", name, name, "nokv")
    give_certificate(network.compute, folder / "new-certs", "client-gpu1", "client", "root")


def add_node(first, node, page):
    node.write("join.json", first.run("cat join.json"))
    printed = node.run(page["--join join.json"].replace("--node 2", f"--node {node.number}"))
    first.run(re.search("nokv member add .*", printed)[0])


def test_a_lost_cluster_is_restored(network, tmp_path):
    source = software.build("sdist", tmp_path)
    deploy, page = Page(source, "deploy.md"), Page(source, "restore.md")
    first, *others = network.nodes
    fill_a_cluster(network, source, deploy)
    original = checks.status(network)[0]["cluster"]
    replace_the_nodes(network, source, deploy)

    for command in page["nokv backup verify"].splitlines():
        first.run(with_endpoint(command))
    printed = first.run(with_endpoint(page["--join-file"]))
    cluster = re.search("cluster ([0-9a-f]{32})", printed)[1]
    renew_certificates(network, page, cluster, tmp_path, network.nodes)
    first.run(WITH_KEYS + page["nokv fsck"])
    for node in others:
        add_node(first, node, page)
    checks.wait_until_ready(network)

    network.compute.run("nokv umount /mnt/ai; mount /mnt/ai; diff -r docs /mnt/ai/docs")
    first.run(f"{WITH_KEYS}{page['nokv volume adopt'].strip()} --gone {original}")
    network.compute.run("cp -r tests/hosts /mnt/ai; diff -r tests/hosts /mnt/ai/hosts")
    first.run(f"{WITH_KEYS}nokv fsck --deep --repair")
