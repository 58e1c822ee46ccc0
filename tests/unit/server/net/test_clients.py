"""The list of a process's clients, and the file of revoked certificates."""

from __future__ import annotations

import tomllib
from pathlib import Path
from unittest import mock

import pytest
from tests.unit.client.loopback import cluster
from tests.unit.server.net.test_token_auth import greeted, in_loop
from tests.unit.state.shard import Shard

from nokv.cli.admin.status_clients import ROWS_SHOWN, report
from nokv.client.admin import Admin
from nokv.client.cluster.connected import Answer, merged
from nokv.errors import NokvError, NotSupported, Overloaded, ResultTooLarge, TokenRefused
from nokv.server.net.clients import (
    CLIENTS_A_PAGE,
    EXPIRIES_MAX,
    REMEMBERED_S,
    WINDOW_S,
    Clients,
    Rate,
)
from nokv.server.net.revoked_file import RevokedFile
from nokv.types.admin_secrets import UNCHANGED
from nokv.types.certificates import Revocation, RevokeCertificate
from nokv.wire.clients import VERSION, ListClients
from nokv.wire.secret import hello_with


class Peer:
    """A connection and its transport."""

    def __init__(
        self, clients: Clients, holder: str, serial: str = "0A", agent: str = "", day: int = 1
    ) -> None:
        self.caller, self.greeted, self.rate = None, True, Rate(0.0)
        self.errors: list[NokvError] = []
        self.dismiss = self.errors.append
        shown = {"subjectAltName": [("URI", f"nokv://c/{holder}")], "serialNumber": serial}
        shown["notAfter"] = f"Jan {1 + day} 00:00:00 1970 GMT"
        self.get_extra_info = {"peercert": shown, "peername": ("127.0.0.1", 1)}.get
        clients.enter(self, hello_with(b"", "", agent), self)


def test_the_earliest_expiries_outlast_connections_until_a_renewal() -> None:
    now_s = 0.0
    clients = Clients(lambda: now_s)
    Peer(clients, "node/1")
    old, _ = Peer(clients, "client/mount", day=2), Peer(clients, "client/mount", day=9)
    for name in ("job", "renewed", "revoked"):
        clients.leave(Peer(clients, f"client/{name}", day=3))
    clients.leave(Peer(clients, "client/renewed", day=8))
    clients.revoke([("revoked", "")])
    assert clients.expiries() == [("mount", 172_800), ("job", 259_200), ("renewed", 691_200)]
    clients.leave(old)
    assert clients.expiries()[-1] == ("mount", 777_600)
    now_s = REMEMBERED_S + 1
    assert clients.expiries() == [("mount", 777_600)]
    for number in range(5 * EXPIRIES_MAX):
        clients.leave(Peer(clients, f"client/{number}", day=20 if number else 1))
    assert (len(clients.expiries()), clients.expiries()[0]) == (EXPIRIES_MAX, ("0", 86_400))


def test_clients_report_the_version_of_the_package() -> None:
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())
    assert project["project"]["version"] == VERSION


def test_revocations_reach_other_processes_and_outlast_an_older_state(tmp_path: Path) -> None:
    shard, first, other, restarted = Shard(), Clients(float), Clients(float), Clients(float)
    writing, reading = RevokedFile(tmp_path, first), RevokedFile(tmp_path, other)
    holders = ("client/1", "0A"), ("node/1", "0A"), ("client/b", "0A"), ("client/b", "0B")
    peers = [Peer(other, *one) for one in holders]
    for op in (RevokeCertificate("1"), RevokeCertificate("b", "a")) * 2:
        shard.do(op, session=0)
        writing.follow(shard.machine.revocations)
        reading.sync()
    assert [len(one.errors) for one in peers] == [1, 0, 1, 0]
    RevokedFile(tmp_path, restarted).follow(lambda _: shard.machine.revocations(0)[:1])
    with pytest.raises(TokenRefused):
        Peer(restarted, "client/b")
    with mock.patch("nokv.state.ops.certificates.REVOKED_MAX", 2):
        assert shard.fails(RevokeCertificate("c"), session=0) is ResultTooLarge


@pytest.mark.allow_logs("do not reach")
def test_a_failed_write_is_repeated(tmp_path: Path) -> None:
    folder, first, other = tmp_path / "later", Clients(float), Clients(float)
    writing = RevokedFile(folder, first)
    writing.follow(lambda _: [Revocation("a", "", 0)])
    assert first.revoked
    folder.mkdir()
    writing.sync()
    RevokedFile(folder, other)
    assert other.revoked == first.revoked


@in_loop
async def test_a_revocation_needs_all_nodes_to_be_upgraded() -> None:
    async with cluster(1, state_format=22) as running, Admin(running.addresses, "secret") as admin:
        with pytest.raises(NotSupported):
            await admin.revoke_certificate("a")
        assert await admin.revoked_certificates() == ()


@in_loop
async def test_an_operator_can_connect_to_a_full_node() -> None:
    async with cluster(1) as running:
        running.nodes[0].server.admission.connections_max = 1
        only = await greeted(running, "")
        with pytest.raises(Overloaded):
            await greeted(running, "")
        await (await greeted(running, "secret")).close()
        await only.close()


def test_a_rate_forgets_earlier_requests() -> None:
    rate = Rate(0.0)
    for second in range(95):
        rate.add(second, 1000 if second < 50 else 7)
    assert rate.per_s(95) == 7
    assert rate.per_s(95 + 2 * WINDOW_S) == 0


def test_the_report_of_many_clients_is_short_and_begins_with_the_busiest() -> None:
    clients, answer, more = Clients(float), Answer(1, "", 0), True
    agent = "\x1b[2J\n" * 40
    peers = [Peer(clients, f"client/gpu-{number}", agent=agent) for number in range(2500)]
    peers[1234].rate.add(0.0)
    while more:
        page = clients.page(ListClients(len(answer.rows)), peers[-1], UNCHANGED)
        assert len(page.rows) <= CLIENTS_A_PAGE
        answer.rows += page.rows
        more = page.more
    found = merged([answer]).clients
    assert (len(found), found[0].certificate, found[0].agent) == (2499, "gpu-1234", agent)
    lines = report(found).split("\n")
    assert len(lines) < 3 * ROWS_SHOWN
    assert all(line.isprintable() and len(line) < 200 for line in lines)
