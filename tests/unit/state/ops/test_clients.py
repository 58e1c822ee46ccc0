"""Sessions name their clients, locks can be listed, and a client can be evicted."""

from __future__ import annotations

import pytest
from tests.unit.state.shard import ALICE, at
from tests.unit.state.tree.test_locks import FLOCK, RECORD, Locks

from nokv.errors import InvalidArgument, LockHeld, SessionExpired, TokenRefused
from nokv.state.ops import evict_client
from nokv.state.reads import list_locks
from nokv.types.clients import ClientRecord, EvictClient, ListLocks
from nokv.types.commands import Create, Link, Mkdir, OpenSession, SetAttr
from nokv.types.locks import HeldRange, ReclaimLocks, SetLock
from nokv.types.values import Caller
from nokv.wire.clients import Agent, parse_agent, with_id

GPU = ClientRecord("a" * 12, "gpu-17", "nokv-mount", "/mnt/ai", "gpu-17")
NEIGHBOUR = ClientRecord("b" * 12, "gpu-17", "nokv-mount", "/mnt/other", "gpu-17")


class Scene(Locks):
    def start(self, client: ClientRecord, nonce: bytes = b"") -> int:
        opening = OpenSession((nonce or client.id.encode()).ljust(16), 10**10, client=client)
        return self.do(opening, session=0).session

    def rows(self, path: str = "", caller: Caller | None = None, client: str = ""):
        return self.read(ListLocks(at(path), client), caller or Caller()).rows


@pytest.fixture
def s() -> Scene:
    return Scene()


def test_holders_and_waiters_are_listed_with_their_clients(s: Scene) -> None:
    s.do(SetLock(at("f"), FLOCK, 1, write=True, pid=77, uid=2001), session=s.start(GPU))
    s.do(SetLock(at("f"), FLOCK, 2, write=False, wait=True, uid=0), ALICE)
    holder, waiter = s.rows()
    assert (holder.path, holder.client, holder.uid, holder.pid) == (b"f", GPU, 2001, 77)
    assert (waiter.is_waiting, waiter.client, waiter.uid) == (True, ClientRecord(), ALICE.uid)
    assert 0 < holder.since_ns <= waiter.since_ns
    assert [one.path for one in s.rows("f")] == [b"", b""]
    assert s.rows("g") == ()
    assert s.rows(client=GPU.id) == (holder,)


@pytest.mark.parametrize(("mode", "count"), [(0o755, 1), (0o711, 0), (0o744, 0)])
def test_a_user_sees_only_the_names_that_it_can_list(s: Scene, mode: int, count: int) -> None:
    s.do(Mkdir(at(""), b"d", 0o755))
    s.do(Create(at("d"), b"x", 0o600))
    s.do(Link(at("d/x"), at("d"), b"y"))
    s.set(1, path="d/x")
    s.set(1, path="f")
    s.do(SetAttr(at("d"), mode=mode))
    assert [one.path for one in s.rows("d")] == [b"x"]
    assert [one.path for one in s.rows("", ALICE)] == [b"d/x"] * count + [b"f"]


def test_a_long_list_is_cut(s: Scene, monkeypatch) -> None:
    monkeypatch.setattr(list_locks, "LOCK_ROWS_MAX", 1)
    s.set(1)
    assert not s.read(ListLocks(at(""))).is_cut
    s.set(1, path="g")
    assert s.read(ListLocks(at(""))).is_cut


def test_an_evicted_client_loses_its_sessions_and_gets_no_other(s: Scene) -> None:
    first, second, other = s.start(GPU), s.start(GPU, b"second"), s.start(NEIGHBOUR)
    s.set(1, session=first)
    s.do(EvictClient(GPU.id), session=0)
    assert s.rows() == ()
    for session in (first, second):
        assert s.fails(SetLock(at("f"), RECORD, 1, write=True), session=session) is SessionExpired
    with pytest.raises(TokenRefused):
        s.start(GPU, b"third")
    reclaim = ReclaimLocks(at("f"), first, (HeldRange(1, write=True),))
    assert s.fails(reclaim, session=other) is LockHeld
    assert s.set(1, session=other).granted


def test_the_oldest_eviction_is_forgotten(s: Scene, monkeypatch) -> None:
    monkeypatch.setattr(evict_client, "EVICTED_MAX", 1)
    for client in (NEIGHBOUR, GPU):
        s.do(EvictClient(client.id), session=0)
    assert [s.machine.is_evicted(one.id) for one in (NEIGHBOUR, GPU)] == [False, True]
    assert s.fails(EvictClient(""), session=0) is InvalidArgument


@pytest.mark.parametrize(
    ("text", "program", "host", "mount"),
    [
        ("nokv-mount/gpu-17 /mnt/a b", "nokv-mount", "gpu-17", "/mnt/a b"),
        ("nokv-python/gpu-17:41", "nokv-python", "gpu-17", ""),
        ("nokv-cli:41", "nokv-cli", "", ""),
        ("my trainer\n", "my trainer\n", "", ""),
    ],
)
def test_a_description_is_split(text: str, program: str, host: str, mount: str) -> None:
    assert parse_agent(text) == Agent(text, program, host, mount, "", "")
    whole = f"{with_id(text, GPU.id)} nokv/0.6.0"
    assert parse_agent(whole) == Agent(text, program, host, mount, GPU.id, "0.6.0")
