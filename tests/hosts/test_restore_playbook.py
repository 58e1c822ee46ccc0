"""After a restore, the playbook hands out certificates, adds the nodes and mounts again."""

import re

import pytest
from tests.hosts import checks, software
from tests.hosts.by_hand import Page, with_endpoint
from tests.hosts.checks import WITH_KEYS
from tests.hosts.machines import boot
from tests.hosts.playbook import Playbook

pytestmark = pytest.mark.hosts


def test_the_playbook_completes_a_restore(network, wheel, tmp_path):
    page = Page(software.build("sdist", tmp_path), "restore.md")
    playbook, compute, (first, second, third) = (
        Playbook(network, wheel),
        network.compute,
        network.nodes,
    )
    playbook.run()
    compute.run("cp -r /etc/apt /mnt/ai; sync /mnt/ai")
    first.run("nokv backup status --wait")
    original = checks.status(network)[0]["cluster"]

    third.replace()
    boot(third)
    set_aside = "systemctl stop nokv; mv /var/lib/nokv/data /var/lib/nokv/old"
    first.run(set_aside)
    second.run("systemctl stop nokv")
    printed = first.run(with_endpoint(page["--join-file"]))
    cluster = re.search("cluster ([0-9a-f]{32})", printed)[1]

    for culprit, remedy in (
        (original, lambda: second.run(set_aside)),
        (str(playbook.certs), lambda: playbook.certs.rename(tmp_path / "old-certs")),
    ):
        refused = playbook.attempt(nokv_restored=cluster)
        assert (culprit in refused.errors, refused.changes) == (True, 0), refused.errors
        remedy()
    assert "nokv umount /mnt/ai" in playbook.attempt(nokv_restored=cluster).errors
    compute.run("nokv umount /mnt/ai")
    playbook.run(nokv_restored=cluster)

    assert [(one["cluster"], one["ready"]) for one in checks.status(network)] == [
        (cluster, True)
    ] * 3
    first.run(f"{WITH_KEYS} nokv fsck; nokv volume adopt --gone {original}")
    compute.run("diff -r /etc/apt /mnt/ai/apt; cp -r /etc/ssh /mnt/ai")
    assert playbook.run().changes == 0
