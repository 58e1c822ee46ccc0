"""The last commands of production.md test a deployed cluster and its bucket, and leave nothing."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.hosts import by_hand, checks, software
from tests.hosts.by_hand import Page
from tests.hosts.checks import WITH_KEYS
from tests.hosts.machines import until
from tests.hosts.services import ENDPOINT

pytestmark = pytest.mark.hosts

CONTENTS = "nokv ls -R /; nokv snapshot list; nokv trash list; nokv cat /mine | sha256sum"


def stop_a_node_meanwhile(network):
    has_begun = "grep -qs '\"process\": 10001' nokv-campaigns/*-registers-*/history.jsonl"
    until(lambda: network.compute.attempt(has_begun).returncode == 0, "the clients work")
    network.nodes[0].run("systemctl stop nokv")
    until(lambda: network.compute.run("find nokv-campaigns -path '*-registers-*/verdict.json'"))
    network.nodes[0].run("systemctl start nokv")


def test_an_operator_tests_the_bucket_and_the_cluster(network, tmp_path):
    source, compute = software.build("sdist", tmp_path), network.compute
    by_hand.clone(network.machines, source)
    by_hand.deploy(network, Page(source, "deploy.md"))
    by_hand.install_client(network, Page(source, "compute-nodes.md"))
    operator = network.nodes[1]
    operator.run(f"{WITH_KEYS} head -c 1M /dev/urandom | nokv put - /mine")
    before = operator.run(WITH_KEYS + CONTENTS)
    *prepare, on_bucket, on_cluster = Page(source, "production.md")["nokv-campaign"].splitlines()

    compute.run("\n".join([*prepare, f"{on_bucket} --endpoint {ENDPOINT} --time 30"]))
    assert not list((network.folder / "minio/bucket/prefix").glob("nokv-campaign-*"))

    with ThreadPoolExecutor() as pool:
        stopping = pool.submit(stop_a_node_meanwhile, network)
        compute.run("\n".join([*prepare, f"{on_cluster} --time 10"]))
        stopping.result()
    checks.wait_until_ready(network)
    assert operator.run(WITH_KEYS + CONTENTS) == before
