"""What `nokv start` makes of empty directories, before any node runs."""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import os
import shutil
from pathlib import Path

import msgspec
import pytest

from nokv.admin import initial_members, start
from nokv.admin.init import StoreSpec
from nokv.backup.first_start import check_first_start
from nokv.errors import BackupGone, ConfigError, DataDirectoryError
from nokv.local.ports import free_ports, release_ports
from nokv.objects.stores.local import LocalStore
from nokv.objects.volume_marker import claim_volume
from nokv.server.config import Endpoint, LogConfig, NodeConfig, RpcConfig
from nokv.server.datadir import MemberAddress, read_identity

PLACES = (1, 2, 3)


class Killed(BaseException):
    """The process ends here."""


class Places:
    """Three directories and a store. Nothing listens at their addresses."""

    def __init__(self, folder: Path, ports: list[int]) -> None:
        self.folder = folder
        addresses = iter(f"127.0.0.1:{port}" for port in ports)
        members = tuple(MemberAddress(n, next(addresses), next(addresses)) for n in PLACES)
        store = StoreSpec(kind="local", bucket=str(folder / "store"))
        self.wanted = start.Wanted("c" * 32, "7" * 64, members, store)

    def disk(self, place: int) -> Path:
        return self.folder / f"disk-{place}"

    def config(self, place: int) -> NodeConfig:
        member = self.wanted.members[place - 1]
        return NodeConfig(
            data_dir=str(self.disk(place)),
            peer=Endpoint(listen=member.peer),
            rpc=RpcConfig(listen=member.rpc),
            log=LogConfig(segment_bytes=8 << 20),
        )

    def attempt(self, place: int, **changes: str) -> bool:
        """Try once. Return whether the directory can serve."""
        config, wanted = self.config(place), self.wanted._replace(**changes)
        if not start.is_prepared(config, wanted):
            asyncio.run(start.attempt(config, wanted))
        return start.is_prepared(config, wanted)

    def found(self) -> None:
        assert [self.attempt(place) for place in (3, 2, 1, 2, 3)] == [False] * 2 + [True] * 3

    def records(self) -> list[Path]:
        return list(self.folder.glob("store/clusters/*/founded-*"))


@pytest.fixture
def places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(start, "LEADER_S", 0.01)
    ports = free_ports(6)
    yield Places(tmp_path, ports)
    release_ports(ports)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("order", list(itertools.permutations(PLACES)))
def test_nodes_agree_in_any_order(places: Places, order: tuple[int, ...]) -> None:
    for place in order * 3:
        places.attempt(place)
    identities = [read_identity(places.disk(place)) for place in PLACES]
    assert [one.node for one in identities] == list(PLACES)
    assert len({one.cluster for one in identities}) == len(places.records()) == 1


@pytest.mark.parametrize("change", [{"bucket": "/other"}, {"prefix": "other/"}])
def test_another_store_is_refused(places: Places, change: dict[str, str]) -> None:
    places.found()
    with pytest.raises(ConfigError):
        places.attempt(1, store=msgspec.structs.replace(places.wanted.store, **change))
    assert places.attempt(1)


@pytest.mark.long
def test_the_founder_may_be_killed_at_each_sync(places: Places, monkeypatch) -> None:
    fsync = os.fsync
    for fatal in itertools.count():
        for path in list(places.folder.iterdir()):
            shutil.rmtree(path)
        assert not places.attempt(2)
        assert not places.attempt(3)
        calls = itertools.count()

        def kill(fd: int, calls=calls, fatal=fatal) -> None:
            if next(calls) == fatal:
                raise Killed
            fsync(fd)

        with monkeypatch.context() as patched:
            patched.setattr(os, "fsync", kill)
            patched.setattr(fcntl, "flock", lambda *_: None)  # a real kill releases the lock
            try:
                places.attempt(1)
            except Killed:
                pass
            else:
                break
        assert all(places.attempt(place) for place in PLACES)
        assert len(places.records()) == 1
        assert not (places.disk(1) / start.STARTING_FILE).exists()
    assert fatal > 10


@pytest.mark.parametrize("lost", [(1,), (1, 2), (2, 3), PLACES])
def test_later_disks_never_become_initial_members(places: Places, lost: tuple[int, ...]) -> None:
    places.found()
    for place in lost:
        shutil.rmtree(places.disk(place))
    assert not any(places.attempt(place) for place in lost * 2)
    assert not any(places.attempt(place, backup="any") for place in lost)
    assert len(places.records()) == 1


def test_a_disk_snapshot_of_a_waiting_founder_does_not_found_again(places: Places) -> None:
    assert not places.attempt(3)
    shutil.copytree(places.disk(3), places.folder / "snapshot")
    places.found()

    async def serve() -> None:
        store = LocalStore(places.wanted.store.bucket)
        await check_first_start(store, places.wanted.cluster, 1)
        await store.close()

    asyncio.run(serve())
    shutil.rmtree(places.disk(3))
    (places.folder / "snapshot").rename(places.disk(3))
    assert not places.attempt(3)


def test_of_two_records_none_is_accepted(places: Places) -> None:
    """The record of a founder's lost disk may arrive after that of its next one."""
    assert [places.attempt(place) for place in (2, 3, 1)] == [False, False, True]

    async def add() -> None:
        store, cluster = LocalStore(places.wanted.store.bucket), places.wanted.cluster
        (first,) = await initial_members.foundings(store, cluster)
        earlier = msgspec.structs.replace(first.founders[0], incarnation=1)
        late = msgspec.structs.replace(first, founders=(earlier, *first.founders[1:]))
        await initial_members.record(store, cluster, late)
        await store.close()

    asyncio.run(add())
    assert not places.attempt(2)


def test_a_node_with_another_token_is_not_counted(places: Places) -> None:
    assert not places.attempt(2)
    assert not places.attempt(3, token="8" * 64)
    assert not places.attempt(1)
    assert not places.records()


def test_a_directory_serves_without_the_store_but_only_for_its_cluster(places: Places) -> None:
    places.found()
    shutil.rmtree(places.folder / "store")
    assert places.attempt(1)
    for changes in ({"cluster": "d" * 32}, {"token": "8" * 64}):
        with pytest.raises(DataDirectoryError) as refusal:
            places.attempt(1, **changes)
        assert places.wanted.token not in str(refusal.value)


def test_an_empty_directory_needs_the_token_of_the_founding(places: Places) -> None:
    places.found()
    shutil.rmtree(places.disk(2))
    with pytest.raises(ConfigError):
        places.attempt(2, token="8" * 64)


def test_a_state_without_identity_is_kept(places: Places) -> None:
    (places.disk(1) / "shard-0/state").mkdir(parents=True)
    with pytest.raises(DataDirectoryError):
        places.attempt(1)


def test_the_store_of_another_volume_is_left_alone(places: Places) -> None:
    async def claim() -> None:
        store = LocalStore(places.wanted.store.bucket)
        await store.ensure_bucket()
        await claim_volume(store, "a" * 32)
        await store.close()

    asyncio.run(claim())
    with pytest.raises(ConfigError):
        places.attempt(1)
    with pytest.raises(BackupGone):
        places.attempt(1, backup="misspelt")
    assert not (places.folder / "store/clusters").exists()


def test_a_node_waits_for_its_store(places: Places) -> None:
    (places.folder / "store").touch()
    assert not any(places.attempt(place) for place in PLACES * 2)
    (places.folder / "store").unlink()
    places.found()


@pytest.mark.parametrize("changes", [{"cluster": ""}, {"token": "short"}, {"members": ()}])
def test_wrong_input_is_refused(places: Places, changes: dict[str, object]) -> None:
    with pytest.raises(ConfigError):
        start.own_member(places.config(1), places.wanted._replace(**changes))
