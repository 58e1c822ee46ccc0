"""The operator reviews the copy of an agent on the command line."""

from __future__ import annotations

import json

import pytest

from nokv import connect_sync
from nokv.types.values import Caller

pytestmark = pytest.mark.cluster


def test_only_what_was_seen_is_merged_or_discarded(nokv, nokv_cluster, monkeypatch):
    monkeypatch.setenv("NOKV_TOKEN", nokv_cluster.folder.token)
    with connect_sync(caller=Caller()) as root:
        root.workspaces.create("/reviewed")
        root.chown("/reviewed", 1000, 1000)
        secret = root.tokens.create("writer", write="/reviewed", user="1000:1000").secret
    with connect_sync(token=secret) as agent:
        copy = agent.runs.start("/reviewed", "fix").copy
        assert copy in nokv("run", "--list", "--all", "--json").out

        def seen():
            return json.loads(nokv("run", "--merge", "writer/fix", "--dry-run", "--json").out)[
                "expect"
            ]

        for decision in ("merge", "discard"):
            old = seen()
            agent.create(f"{copy}/{decision}")
            assert nokv("run", f"--{decision}", "writer/fix", "--expect", old).code == 1
            assert nokv("run", f"--{decision}", "writer/fix", "--expect", seen()).code == 0
        assert agent.listdir("/reviewed") == ["merge"]
        assert not agent.runs.list()
