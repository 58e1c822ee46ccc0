"""A command sends the admin secret that it has found only to the cluster of that secret."""

import asyncio
import fcntl
import urllib.request

import pytest

from nokv.cli.main import main
from nokv.errors import WrongCluster
from nokv.local.cluster import LocalCluster
from nokv.local.folder import create
from nokv.settings.default_cluster import default_folder
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import Hello
from nokv.wire.secret import CLUSTER_OF_SECRET, hello_with

pytestmark = [pytest.mark.cluster, pytest.mark.more]

REQUIRED = {"auth.required": True}
ADMINISTER = ("gc run", "member remove 9", "status --clients", "fsck", "backup create")


@pytest.fixture
def sent(monkeypatch, tmp_path):
    """The address and token of each hello of a user who has named no cluster."""
    hellos, call = set(), RpcConnection.call

    def record(self, body, **options):
        if isinstance(body, Hello) and body.token:
            hellos.add((self.address, body.token.decode()))
        return call(self, body, **options)

    monkeypatch.setattr(RpcConnection, "call", record)
    monkeypatch.delenv("NOKV_CLUSTER", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return hellos


@pytest.mark.parametrize(
    ("way", "more"),
    [
        ("variable", ()),
        ("option", ()),
        ("node.toml", ()),
        ("ports", ("console --operator", "run --list --all")),
        ("config", ("status", "doctor", "doctor --production", "member list")),
        ("exported", ("ls /", "status", "doctor", "console --operator")),
        ("mount", ("ls /",)),
    ],
)
def test_another_cluster_does_not_get_it(nokv_cluster, sent, monkeypatch, way, more):
    own, other = create(default_folder(), nokv_cluster.members, settings=REQUIRED), nokv_cluster
    options = {
        "option": ["--cluster", other.addresses],
        "config": ["--config", str(own.first_path / "node.toml")],
    }.get(way, [])
    if way in {"variable", "config", "exported"}:
        monkeypatch.setenv("NOKV_CLUSTER", other.addresses)
    if way in {"exported", "mount"}:
        monkeypatch.setenv("NOKV_TOKEN", own.token)
    if way == "mount":
        monkeypatch.setattr("nokv.cli.connection.present_cluster", lambda: other.addresses)
    if way == "node.toml":
        monkeypatch.chdir(own.first_path)
    with (own.first_path / "running").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for line in (*ADMINISTER, *more):
            CLUSTER_OF_SECRET.clear()  # as in a new process
            assert (main([*line.split(), *options]), sent) == (1, set()), line


def test_its_cluster_gets_it_under_any_name(nokv_cluster, sent):
    with LocalCluster.start(1, directory=default_folder(), settings=REQUIRED) as own:
        alias = own.addresses.replace("127.0.0.1", "localhost")
        assert main(["token", "list", "--cluster", alias]) == 0
        config = f"--config={own.folder.first_path}/node.toml"
        main(["status", config, "--cluster", f"{nokv_cluster.addresses},{own.addresses}"])
        assert sent == {(alias, own.folder.token), (own.addresses, own.folder.token)}
        with urllib.request.urlopen(f"http://{own.members[0].http_address}/metrics") as page:
            counts = [line.split()[-1] for line in page if line.startswith(b"nokv_rpc_hostile")]
        assert counts == [b"0"]
        old = own.folder.token
        assert main(["token", "rotate"]) == 0
        new = hello_with(own.folder.token.encode(), "", "test")
        with pytest.raises(WrongCluster):
            asyncio.run(RpcConnection.connect(nokv_cluster.members[0].rpc_address, new))
        assert sent == {(alias, old), (own.addresses, old), (own.addresses, own.folder.token)}


def test_with_tls_the_certificate_decides(sent, monkeypatch):
    with LocalCluster.start(1, tls=True) as other:
        create(default_folder(), other.members)
        for name, value in other.folder.environment.items():
            monkeypatch.setenv(name, value)
        assert (main(["gc", "run"]), sent) == (1, set())
        assert main(["token", "list", f"--config={other.folder.first_path}/node.toml"]) == 0
        assert sent == {(other.addresses, other.folder.token)}
