"""The ranks of a job start at once with one token, and keep their locks when the leader dies."""

import pytest
from bench.fleet.clients import DONE, each, prepare, running

from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.job, pytest.mark.cluster]

CLIENTS = 300


@pytest.mark.allow_logs("a TLS handshake failed")
def test_a_job_starts_at_once_and_outlives_the_leader(monkeypatch):
    with LocalCluster.start(3, tls=True) as cluster:
        for name, value in cluster.folder.environment.items():
            monkeypatch.setenv(name, value)
        token = prepare(cluster, CLIENTS)
        with running(CLIENTS, 2) as order:
            assert order(each, "start", token) == {DONE: CLIENTS}
            assert order(each, "open") == order(each, "lock") == {DONE: CLIENTS}
            cluster.kill(cluster.leader())
            assert order(each, "check") == {DONE: CLIENTS}
            assert order(each, "read") == {DONE: CLIENTS}
