"""A node begins and deletes its parts of shards as shard 0's state says, and waits for them."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from tests.unit.server.local import VOLUME, LocalShard

from nokv.server.config import Endpoint, LogConfig, NodeConfig, RpcConfig
from nokv.server.datadir import ClusterFile, NodeFile, further_shards, home, lock, read_identity
from nokv.server.shard.hosted_shards import SILENT_S, Hosting
from nokv.types.shards import (
    AddShard,
    EndShard,
    JoinShard,
    LeaveShard,
    RemoveShard,
    ShardMember,
    node_of,
)
from nokv.types.values import Volume

MEMBERS = tuple(ShardMember(node, f"127.0.0.1:{node}", f"127.0.0.1:{node + 9}") for node in (1, 2))


class Node:
    """A node with shard 0's state, and without processes."""

    def __init__(self, folder: Path, number: int) -> None:
        self.state = LocalShard(number=0)
        self.session = self.state.open_session()
        self.folder = folder
        self.now_s = 0.0
        self.changes = 0
        self.confirmed = True
        cluster = ClusterFile(
            cluster="c" * 16, volume=Volume(VOLUME, "memory"), worker_token="t" * 32, members=()
        )
        port: Any = SimpleNamespace(machine=self.state.machine, between_entries=True)
        self.hosting = Hosting(
            NodeConfig(
                data_dir=str(folder),
                peer=Endpoint(listen="127.0.0.1:1"),
                rpc=RpcConfig(listen="127.0.0.1:2"),
                log=LogConfig(segment_bytes=8 << 20),
            ),
            NodeFile(node=number, incarnation=7, cluster=cluster),
            port,
            Random(1),
            lambda: self.now_s,
            lambda: self.confirmed,
            self.change,
        )

    def change(self) -> None:
        self.changes += 1

    def keep(self) -> None:
        """Do all that is due."""

        async def keep() -> None:
            for _ in range(4):
                self.hosting.keep()
                await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}))

        asyncio.run(keep())

    @property
    def shards(self) -> tuple[int, ...]:
        return further_shards(self.folder)


def test_a_node_has_the_shards_of_which_it_is_a_member(tmp_path: Path) -> None:
    node, other = Node(tmp_path / "1", 1), Node(tmp_path / "3", 3)
    for one in (node, other):
        one.folder.mkdir()
        one.keep()
        assert one.shards == ()
        one.state.do(AddShard(1, MEMBERS), one.session)
        one.state.do(AddShard(2, MEMBERS), one.session)
        one.keep()
    assert (other.shards, other.changes) == ((), 0)
    assert (node.shards, node.changes) == ((1, 2), 2)
    found = read_identity(home(node.folder, 1))
    assert [(one.node, one.peer) for one in found.cluster.members] == [
        (one.node, one.peer) for one in MEMBERS
    ]
    assert found.incarnation != read_identity(home(node.folder, 2)).incarnation


def test_a_shard_is_deleted_when_it_has_ended_and_its_process_too(tmp_path: Path) -> None:
    node = Node(tmp_path, 1)
    node.state.do(AddShard(1, MEMBERS), node.session)
    node.keep()
    folder = home(tmp_path, 1)
    fd = lock(folder)
    node.state.do(RemoveShard(1), node.session)
    node.keep()
    assert (node.shards, node.changes) == ((1,), 1), "it is still ending"
    node.state.do(EndShard(1))
    node.keep()
    assert (node.shards, node.changes) == ((), 2), "the supervisor must stop its process"
    assert folder.exists()
    os.close(fd)
    node.keep()
    assert not folder.exists()


def test_a_node_leaves_and_joins_as_another_member(tmp_path: Path) -> None:
    node = Node(tmp_path, 1)
    node.state.do(AddShard(1, MEMBERS), node.session)
    node.keep()
    first = read_identity(home(tmp_path, 1))
    for _ in range(2):
        node.state.do(LeaveShard(1, 1))
        node.state.do(JoinShard(1, MEMBERS[0]))
        node.keep()
        found = read_identity(home(tmp_path, 1))
        assert (node_of(found.node), found.node > first.node) == (1, True)
        assert [one.node for one in found.cluster.members] == [2], "it asks the others"
        first = found
    node.state.do(LeaveShard(1, 1))
    node.keep()
    assert node.shards == ()


def test_a_state_that_lacks_the_end_of_the_log_deletes_nothing(tmp_path: Path) -> None:
    """After a crash the state is older than the directory that it had begun."""
    node = Node(tmp_path, 1)
    node.state.do(AddShard(1, MEMBERS), node.session)
    node.state.do(AddShard(2, MEMBERS), node.session)
    node.keep()
    older = Node(tmp_path, 1)
    older.confirmed = False
    older.keep()
    older.state.do(AddShard(1, MEMBERS), older.session)
    older.keep()
    assert older.shards == (1, 2)


def test_a_starting_node_waits_for_all_its_shards_once(tmp_path: Path) -> None:
    node = Node(tmp_path, 1)
    hosting = node.hosting
    assert hosting.starting() == ""
    node.state.do(AddShard(1, MEMBERS), node.session)
    node.keep()
    assert hosting.starting() == "", "it has started before"
    assert list(hosting.problems()) == [1]
    again = Node(tmp_path, 1).hosting
    assert "shard 1" in again.starting()
    again.on_report(1, "no leader")
    assert again.starting() == "shard 1: no leader"
    again.on_report(1, "")
    assert again.starting() == ""
    again.on_report(1, "no leader")
    assert again.starting() == ""
    assert again.problems() == {1: "no leader"}
    again.on_report(1, "")
    assert again.problems() == {}


@pytest.mark.parametrize("after_s", [SILENT_S + 0.1, 1000.0])
def test_a_silent_process_is_named(tmp_path: Path, after_s: float) -> None:
    node = Node(tmp_path, 1)
    node.state.do(AddShard(1, MEMBERS), node.session)
    node.keep()
    node.hosting.on_report(1, "")
    assert node.hosting.problems() == {}
    node.now_s += after_s
    assert node.hosting.problems() == {1: "its process does not answer"}
