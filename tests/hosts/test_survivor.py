"""Two nodes are lost for good while the backup lags, and restore.md brings all files back."""

import json
import re

import pytest
from tests.hosts import checks, software
from tests.hosts.by_hand import Page, with_endpoint
from tests.hosts.checks import WITH_KEYS
from tests.hosts.machines import boot
from tests.hosts.test_restore import fill_a_cluster, renew_certificates

pytestmark = pytest.mark.hosts

PAUSE_WORKER = """
for pid in $(cat /sys/fs/cgroup/system.slice/nokv.service/cgroup.procs); do
    if grep -q nokv.server.worker /proc/$pid/cmdline; then kill -STOP $pid; echo $pid; fi
done
"""


def shipped_version(node):
    printed = node.run(
        with_endpoint("nokv backup verify bucket:latest --store s3://bucket/prefix --json")
    )
    return json.loads(printed)["reached"][0]["version"]


def test_the_survivor_has_every_acknowledged_file(network, tmp_path):
    source = software.build("sdist", tmp_path)
    page, (survivor, second, third) = Page(source, "restore.md"), network.nodes
    fill_a_cluster(network, source, Page(source, "deploy.md"))
    original = checks.status(network)[0]["cluster"]
    for node in network.nodes:
        assert node.run(PAUSE_WORKER)
    shipped = shipped_version(survivor)
    third.replace()  # from now on, each acknowledgement needs the survivor
    network.compute.run("cp -r tests/hosts /mnt/ai; sync /mnt/ai/hosts/*")
    second.replace()
    survivor.cut_power()  # a node that stops in order would ship its log
    boot(survivor)

    printed = survivor.run(WITH_KEYS + page["--survivor"])
    print(printed)
    assert shipped_version(survivor) == shipped
    cluster = re.search("cluster ([0-9a-f]{32})", printed)[1]
    renew_certificates(network, page, cluster, tmp_path, [survivor])
    survivor.run(WITH_KEYS + page["nokv fsck"])
    network.compute.run("nokv umount /mnt/ai; mount /mnt/ai")
    network.compute.run("diff -r docs /mnt/ai/docs; diff -r tests/hosts /mnt/ai/hosts")
    survivor.run(f"{WITH_KEYS}{page['nokv volume adopt'].strip()} --gone {original}")
    survivor.run(f"{WITH_KEYS}nokv fsck --deep --repair")
