"""`nokv start` with real processes and TLS, as an orchestrator runs it: disks come and go."""

from __future__ import annotations

import asyncio
import itertools
import os
import secrets
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from tests import waiting

import nokv
from nokv.admin import certs, start
from nokv.admin.init import StoreSpec
from nokv.client.admin import Admin
from nokv.local.ports import free_ports, release_ports
from nokv.server.config import load
from nokv.server.datadir import MemberAddress, read_identity
from nokv.wire.tls import TlsFiles

pytestmark = pytest.mark.cluster

PLACES = (1, 2, 3)
WAIT_S = 120.0
BODY = b"body" * 5000

until = partial(waiting.until, within_s=WAIT_S, pause_s=0.1)


class Pods:
    """Three places with fixed addresses, one command line, and certificates behind a link."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports = free_ports(9)
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.arguments = ["--store", f"local:{folder}/store"]
        (folder / "tls").mkdir()
        for name in ("ca.crt", "node-any.crt", "node-any.key"):
            (folder / "tls" / name).symlink_to(f"..data/{name}")
        for place in PLACES:
            peer, rpc, http = (self.address(place, kind) for kind in range(3))
            self.arguments += ["--member", f"{place}={peer},{rpc}"]
            self.config(place).write_text(
                f'data_dir = "disk-{place}"\npeer.listen = "{peer}"\nrpc.listen = "{rpc}"\n'
                f'http.listen = "{http}"\nlog.segment_bytes = "8MiB"\n'
                'disk.reserve_bytes = "16MiB"\ntls.ca = "tls/ca.crt"\n'
                'tls.cert = "tls/node-any.crt"\ntls.key = "tls/node-any.key"\n'
            )
        self.addresses = ",".join(self.address(place, 1) for place in PLACES)
        self.new_secrets()

    def address(self, place: int, kind: int) -> str:
        return f"127.0.0.1:{self.ports[3 * (place - 1) + kind]}"

    def config(self, place: int) -> Path:
        return self.folder / f"node-{place}.toml"

    def disk(self, place: int) -> Path:
        return self.folder / f"disk-{place}"

    def new_secrets(self) -> None:
        self.cluster, self.token = secrets.token_hex(16), secrets.token_hex(32)
        self.new_authority()

    def new_authority(self, days: int = 365) -> float:
        """Swap all files as the kubelet does. Return when the nodes' certificate expires."""
        made = self.folder / "tls" / f"..{secrets.token_hex(4)}"
        certs.make_authority(made, self.cluster)
        node = certs.make_node(made, None, days=days)
        (made / "link").symlink_to(made.name)
        (made / "link").replace(self.folder / "tls/..data")
        self.tls = TlsFiles(*[str(self.folder / "tls" / path.name) for path in node[:3]])
        return node.expires.timestamp()

    def start(self, *places: int) -> None:
        given = {"NOKV_CLUSTER_ID": self.cluster, "NOKV_CLUSTER_TOKEN": self.token}
        for place in places:
            assert place not in self.running
            command = ["start", "--config", str(self.config(place)), *self.arguments]
            with (self.folder / f"log-{place}").open("ab") as log:
                self.running[place] = subprocess.Popen(
                    [sys.executable, "-m", "nokv", *command], env=os.environ | given, stderr=log
                )

    def stop(self, *places: int) -> None:
        for place in places:
            self.running[place].terminate()
        for place in places:
            assert self.running[place].wait(WAIT_S) == 0, self.log(place)
            del self.running[place]

    def lose(self, *places: int) -> None:
        self.stop(*places)
        for place in places:
            shutil.rmtree(self.disk(place))
            (self.disk(place) / "lost+found").mkdir(parents=True)

    def log(self, place: int) -> str:
        return (self.folder / f"log-{place}").read_text()

    def page(self, place: int, path: str) -> tuple[int, str]:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(f"http://{self.address(place, 2)}{path}", timeout=10) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    def shows(self, place: int, text: str, path: str = "/readyz", code: int = 503) -> None:
        def is_shown() -> bool:
            assert self.running[place].poll() is None, self.log(place)
            found, body = self.page(place, path)
            return found == code and text in body

        until(is_shown, lambda: (self.page(place, "/readyz"), self.log(place)[-3000:]))

    def ready(self) -> None:
        for place in self.running:
            self.shows(place, "ready", code=200)

    def nokv(self, place: int, *arguments: str) -> str:
        """Run a command as in a node's pod."""
        command = [sys.executable, "-m", "nokv", *arguments, "--config", str(self.config(place))]
        done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def voters(self, shard: int = 0) -> list[int]:
        async def ask() -> list[int]:
            async with Admin(self.addresses, tls=self.tls) as admin, admin.of_shard(shard) as group:
                members = (await group.status()).members
            assert all(member.voter for member in members)
            return [member.node for member in members]

        return asyncio.run(ask())


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    made = Pods(tmp_path)
    yield made
    for process in made.running.values():
        process.kill()
        process.wait()
    release_ports(made.ports)


def test_nodes_found_a_cluster_replace_a_disk_and_follow_their_certificates(pods: Pods) -> None:
    pods.start(3, 2)
    pods.shows(2, "[1]")
    assert pods.page(2, "/healthz")[0] == 200
    pods.start(1)
    pods.ready()
    with nokv.connect_sync(pods.addresses, tls=pods.tls, token=pods.token) as fs:
        fs.write_bytes("/before", BODY)
        expires_s = pods.new_authority(days=100)
        for place in PLACES:
            pods.shows(place, f"nokv_tls_expires_seconds {expires_s:.0f}", "/metrics", 200)
        pods.lose(1)
        pods.start(1)  # it has only the new authority, on both ports
        pods.ready()
        assert pods.voters() == [2, 3, 4]
        pods.nokv(1, "member", "transfer", "4")
        fs.write_bytes("/after", BODY)
        assert fs.read_bytes("/before") == BODY
    assert pods.token.encode() not in Path(f"/proc/{pods.running[1].pid}/environ").read_bytes()
    stored = [path.read_text() for path in (pods.folder / "store/clusters").glob("*/*")]
    assert all(pods.token not in text for text in (*stored, *map(pods.log, PLACES)))


@pytest.mark.long
def test_every_disk_is_replaced_in_turn_in_all_shards(pods: Pods) -> None:
    pods.start(*PLACES)
    pods.ready()
    pods.nokv(1, "shard", "add")
    with nokv.connect_sync(pods.addresses, tls=pods.tls, token=pods.token) as fs:
        fs.shards.mkdir("/placed", 1)
        for turn, place in enumerate((3, 3, 1, 2)):
            fs.write_bytes(f"/placed/{turn}", BODY)
            pods.lose(place)
            pods.start(place)
            pods.ready()
            assert read_identity(pods.disk(place)).node == 4 + turn
            assert pods.voters(0) == pods.voters(1)
        assert pods.voters() == [5, 6, 7]
        assert [fs.read_bytes(f"/placed/{turn}") for turn in range(4)] == [BODY] * 4
    pods.stop(*PLACES)
    (pods.folder / "store").rename(pods.folder / "away")
    pods.start(*PLACES)
    pods.ready()


@pytest.mark.long
def test_nodes_return_with_the_old_or_the_new_secret(pods: Pods) -> None:
    pods.start(*PLACES)
    pods.ready()
    first = pods.token
    for is_lost, is_updated in itertools.product((False, True), repeat=2):
        (pods.lose if is_lost else pods.stop)(3)
        newest = pods.nokv(1, "token", "rotate").strip()
        pods.token = newest if is_updated else first
        pods.start(3)
        pods.ready()
        assert pods.nokv(3, "token", "cluster").strip() == newest
        pods.nokv(3, "token", "list")
    pods.stop(3)
    pods.token = secrets.token_hex(32)
    for _ in ("its disk", "an empty one"):
        pods.start(3)
        assert pods.running[3].wait(WAIT_S) == 2
        del pods.running[3]
        shutil.rmtree(pods.disk(3))


class Killed(BaseException):
    """The process ends here."""


@pytest.mark.long
@pytest.mark.allow_logs("removing node 2")
def test_a_replacement_may_be_killed_after_each_change(
    pods: Pods, monkeypatch: pytest.MonkeyPatch
) -> None:
    pods.start(*PLACES)
    pods.ready()
    pods.nokv(1, "shard", "add")
    pods.lose(2)
    members = [MemberAddress(n, pods.address(n, 0), pods.address(n, 1)) for n in PLACES]
    store = StoreSpec(kind="local", bucket=f"{pods.folder}/store")
    wanted = start.Wanted(pods.cluster, pods.token, tuple(members), store)
    done: list[str] = []

    def killing(call):
        async def kill(admin: Admin, change) -> object:
            result = await call(admin, change)
            if (name := f"{type(change).__name__} {admin._router.shard}") in done:
                return result
            done.append(name)
            raise Killed

        return kill

    monkeypatch.setattr(Admin, "_change", killing(Admin._change))
    monkeypatch.setattr(Admin, "_run", killing(Admin._run))
    while "AddMember 0" not in done:
        with pytest.raises(Killed):
            asyncio.run(start.prepare(load(pods.config(2)), wanted, lambda _: None))
    assert done == ["RemoveMember 1", "LeaveShard 0", "RemoveMember 0", "AddMember 0"]
    monkeypatch.undo()
    for tenths in itertools.count(3, 3):  # the later steps, with real kills
        pods.start(2)
        time.sleep(tenths / 10)
        if pods.page(2, "/readyz")[0] == 200:
            break
        pods.running[2].kill()
        assert pods.running.pop(2).wait() == -9, pods.log(2)
    assert pods.voters(0) == pods.voters(1) == [1, 3, 4]


@pytest.mark.long
def test_a_replacement_waits_for_a_majority_and_the_old_disk_stays_out(pods: Pods) -> None:
    pods.start(*PLACES)
    pods.ready()
    pods.stop(2, 3)
    pods.disk(3).rename(pods.folder / "old")
    pods.start(3)
    pods.shows(3, "majority")
    pods.start(2)
    pods.ready()
    pods.stop(3)
    pods.disk(3).rename(pods.folder / "new")
    (pods.folder / "old").rename(pods.disk(3))
    pods.start(3)
    pods.shows(3, "removed")
    pods.stop(3)
    shutil.rmtree(pods.disk(3))
    (pods.folder / "new").rename(pods.disk(3))
    pods.start(3)
    pods.ready()
    assert pods.voters() == [1, 2, 4]


@pytest.mark.long
def test_a_disk_snapshot_of_a_waiting_node_gets_a_new_number(pods: Pods) -> None:
    pods.start(*PLACES)
    pods.ready()
    pods.stop(2)
    pods.lose(3)
    pods.start(3)
    pods.shows(3, "majority")
    shutil.copytree(pods.disk(3), pods.folder / "snapshot")
    pods.start(2)
    pods.ready()
    pods.lose(3)
    shutil.copytree(pods.folder / "snapshot", pods.disk(3), dirs_exist_ok=True)
    pods.start(3)
    pods.ready()
    assert pods.voters() == [1, 2, 5]


@pytest.mark.long
def test_a_disk_that_is_lost_before_the_nodes_have_met_is_replaced(pods: Pods) -> None:
    pods.start(3)
    pods.shows(3, "[1, 2]")
    pods.lose(3)
    pods.start(1, 2)
    pods.ready()
    pods.start(3)
    pods.ready()
    assert pods.voters() == [1, 2, 4]


@pytest.mark.long
@pytest.mark.parametrize("source", ["last", "bucket:latest"])
def test_after_the_loss_of_most_disks_only_a_restore_helps(pods: Pods, source: str) -> None:
    pods.start(*PLACES)
    pods.ready()
    pods.nokv(1, "shard", "add")
    with nokv.connect_sync(pods.addresses, tls=pods.tls, token=pods.token) as fs:
        fs.shards.mkdir("/placed", 1)
        fs.write_bytes("/placed/saved", BODY)
    pods.nokv(2, "backup", "create", "--name", "last")
    pods.nokv(2, "backup", "status", "--wait")
    for lost in ((1, 2), PLACES):
        pods.lose(*lost)
        pods.start(*lost)
        for place in lost:
            pods.shows(place, "--restore")
    pods.stop(*PLACES)
    lost_cluster = pods.cluster
    pods.new_secrets()
    pods.arguments += ["--restore", source]
    (pods.folder / "store").rename(pods.folder / "copy")
    pods.arguments += ["--store", f"local:{pods.folder}/copy"]
    pods.start(*PLACES)
    pods.ready()
    assert pods.voters(0) == pods.voters(1) == [1, 2, 3]
    with nokv.connect_sync(pods.addresses, tls=pods.tls, token=pods.token) as fs:
        fs.write_bytes("/later", BODY)
        pods.lose(1)
        pods.start(1)
        pods.ready()
        assert pods.voters() == [2, 3, 4]
        assert fs.read_bytes("/placed/saved") == fs.read_bytes("/later") == BODY
    pods.nokv(1, "volume", "adopt", "--gone", lost_cluster)
    for command in ("status", "doctor", "member list", "backup list", "fsck --deep"):
        pods.nokv(1, *command.split())
