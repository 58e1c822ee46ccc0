"""The playbook upgrades machines that were set up by the manual of 0.4.0."""

import pytest
from tests.hosts import by_hand, checks, software
from tests.hosts.by_hand import Page, append
from tests.hosts.checks import CONFIG, WITH_KEYS
from tests.hosts.machines import boot
from tests.hosts.playbook import Playbook

pytestmark = pytest.mark.hosts

COMMIT_0_4_0 = "505a0190"
OTHER_LINES = "tmpfs /mnt/other tmpfs noauto 0 0\n# node:7101 /mnt/old fuse.nokv nofail 0 0\n"


def test_old_units_and_fstab_lines_are_rewritten(network, wheel):
    source = software.released("sdist", COMMIT_0_4_0)
    compute, first = network.compute, network.nodes[0]
    by_hand.clone(network.machines, source)
    by_hand.deploy(network, Page(source, "deploy.md"))
    page = Page(source, "compute-nodes.md")
    by_hand.install_client(network, page)
    first.run(f"nokv mkdir /runs {CONFIG}")
    append(compute, "/etc/fstab", OTHER_LINES + page["_netdev"].replace("/mnt/ai", "/mnt/fstab"))
    append(compute, "/etc/nokv/environment", page["NOKV_MOUNT_OPTIONS="])
    compute.run(f"mkdir /mnt/ai /mnt/fstab; mount /mnt/fstab; {page['systemctl enable']}")
    compute.run("cp README.md /mnt/ai")
    first.run("sed -i 's/^# clients_max.*/clients_max = 77/' /etc/nokv/node.toml")

    playbook = Playbook(network, wheel)
    playbook.variables["nokv_mounts"] = []
    refused = playbook.attempt()
    assert ("clients_max" in refused.errors, refused.changes) == (True, 0)
    playbook.variables["nokv_settings"]["auth"] = {"clients_max": 77}
    playbook.run()

    checks.check_units(network)
    assert OTHER_LINES in compute.run("cat /etc/fstab")
    for path, unit in (("/mnt/ai", "nokv-mount@mnt-ai"), ("/mnt/fstab", "mnt-fstab.mount")):
        assert checks.stats(compute, path)["reloads"] == 1
        assert "remote-fs.target" in compute.run(f"systemctl show -P Before {unit}").split()
    assert " complete " in first.run(f"{WITH_KEYS} nokv backup list {CONFIG}")
    findings = [one for one in compute.run("nokv doctor").splitlines() if " /etc/" in one]
    assert {one.split()[0] for one in findings} == {"ok"}, findings
    assert playbook.run().changes == 0
    compute.shut_down()
    boot(compute)
    compute.run("cmp README.md /mnt/ai/README.md; cmp README.md /mnt/fstab/README.md")
