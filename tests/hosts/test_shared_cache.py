"""The playbook deploys a shared cache, and its mounts use it."""

import pytest
from tests.hosts import checks
from tests.hosts.playbook import Playbook

pytestmark = pytest.mark.hosts


def test_a_mount_reads_through_the_cache_of_another_machine(network, wheel):
    playbook, compute = Playbook(network, wheel), network.compute
    playbook.inventory["nokv_compute"]["hosts"]["node3"] = {
        "nokv_cache": {"dir": "/nvme/nokv", "size": "1GiB"}
    }
    playbook.run()
    compute.run(f"""{checks.WITH_KEYS} head -c 9M /dev/urandom > model
        nokv put model /runs/model; nokv warm /runs; cmp model /mnt/ai/model""")
    counts = checks.stats(compute, "/mnt/ai")["shared_cache"]
    assert (counts["hits"] > 0, counts["bypassed"]) == (True, 0)
    assert playbook.run("--limit", "node3").changes == 0
