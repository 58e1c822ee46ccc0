"""Who may use the console, and what it shows of a cluster that fails."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest
from playwright.sync_api import expect
from tests.console import driving

from nokv.admin import certs
from nokv.console.app import CHANGES, VIEWS

pytestmark = pytest.mark.console


@pytest.fixture(scope="module")
def shared(cluster, tmp_path_factory):
    """A console with TLS. Its own admin secret must give no visitor any right."""
    folder = tmp_path_factory.mktemp("tls")
    certs.make_authority(folder, "0" * 32)
    made = certs.make_node(folder, 1)
    options = "--tls-cert", made.cert, "--tls-key", made.key
    with driving.console(cluster, *options, token=cluster.folder.token) as printed:
        yield printed


def sign_in(tab, secret):
    tab.page.get_by_label("Token").fill(secret)
    tab.click("Sign in")


def post(tab, route, origin=None, **fields):
    headers = {} if origin == "" else {"origin": origin or tab.url("/")[:-1]}
    return tab.page.request.post(tab.url(route, **fields), headers=headers).status


def test_only_the_printed_link_signs_in(visit, link):
    stranger = visit(f"{link}x")
    stranger.audit("sign-in-link")
    assert {stranger.open(route) for route in (*VIEWS, "/sign-in")} == {401}
    assert {post(stranger, route) for route in CHANGES} == {401}


def test_other_sites_and_gets_change_nothing(tab, agent, root):
    fields = {
        "path": agent.path,
        "name": "new",
        "copy": f"{agent.name}/{agent.name}",
        "unchecked": 1,
    }
    before = [one.name for one in root.snapshots.list()], root.log(agent.path)
    for route in CHANGES:
        for origin in ("", "null", "http://127.0.0.1:1", "http://site.invalid"):
            assert post(tab, route, origin, **fields) == 403
    for route in (*VIEWS, *CHANGES):
        for given in (fields, {}, {"path": "/\0", "page": "-1", "at": "\udcff", "undo": "9" * 19}):
            answer = tab.page.request.get(tab.url(route, **given))
            assert answer.status < 500
            assert "default-src 'none'" in answer.headers["content-security-policy"]
    assert post(tab, "/review/merge", **fields) == 400  # without `expect`
    assert ([one.name for one in root.snapshots.list()], root.log(agent.path)) == before
    assert tab.page.request.get(tab.link, headers={"host": "site.invalid"}).status == 421


@pytest.mark.parametrize("way", ["name", "header", "url"])
def test_a_local_console_works_behind_an_https_proxy(visit, cluster, agent, tmp_path, way):
    certs.make_authority(tmp_path, "0" * 32)
    listen = socket.create_server(("127.0.0.1", 0))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    host, prefix = f"127.0.0.1:{listen.getsockname()[1]}", "/a/nokv" * (way != "name")
    public, heads = f"https://{host}{prefix}", []

    def rewrite(head):
        heads.append(text := head.decode())
        if way == "url":  # it keeps the path, replaces Host, and adds nothing
            return text.replace(f"Host: {host}", f"Host: localhost:{port}").encode()
        added = f"\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Prefix: {prefix}\r\n"
        return text.replace(prefix, "", 1).replace("\r\n", added, 1).encode()

    options = ("--url", public) if way == "url" else ("--name", "127.0.0.1")
    with (
        driving.console(
            cluster, f"--listen=127.0.0.1:{port}", *options, token=agent.secret
        ) as link,
        driving.tls_proxy(listen, port, certs.make_node(tmp_path, 1), rewrite),
    ):
        tab = visit(link.replace(f"http://127.0.0.1:{port}", public))
        (cookie,) = tab.page.context.cookies()
        assert (cookie["secure"], cookie["path"]) == (True, prefix or "/")
        for origin in ("https://127.0.0.1:1", f"http://{host}"):
            assert (
                post(tab, f"{prefix}/review/discard", origin, copy=agent.name, unchecked=1) == 403
            )
        tab.click("Files", "Runs", "Review", agent.name, "Merge")
        tab.page.context.close()
    assert "0.001" in agent.fs.read_text(f"{agent.path}/config.yaml")
    assert all(head.split()[1].startswith(f"{prefix}/") for head in heads)


def test_a_read_only_console_refuses_every_change(visit, cluster, agent):
    with driving.console(cluster, "--read-only", token=agent.secret) as link:
        tab = visit(link)
        tab.click(agent.name)
        assert "lr: 0.001" in tab.texts(".add .text")
        assert not tab.texts("main button")
        assert {post(tab, route, copy=agent.name, unchecked=1) for route in CHANGES} == {403}
    assert agent.fs.runs.list()


@pytest.mark.allow_logs("revoked")
def test_a_visitor_has_the_rights_of_a_token_until_it_is_revoked(visit, shared, agent, root):
    root.write_text("/secret", "secret")
    agent.fs.clone(f"{agent.path}/src", f"{agent.path}/trial")
    tab = visit(shared)
    for wrong in (" ", "0" * 64, agent.secret[:-4] + "aaaa"):
        sign_in(tab, wrong)
        expect(tab.page.get_by_role("alert")).to_be_visible()
    tab.audit("sign-in")
    sign_in(tab, f" {agent.secret} ")
    assert agent.secret not in str(tab.page.context.cookies())
    assert tab.texts(".title") == [f"{agent.path}/trial", agent.name]
    tab.click(agent.name, "Merge", "Cluster")
    assert "0.001" in root.read_text(f"{agent.path}/config.yaml")
    assert "leader" in tab.texts(".badge")
    assert tab.open("/files/raw", path="/secret") == 404
    assert tab.open("/cluster/space") == 403
    for route in ("/files", "/files/history", "/files/snapshots", "/files/trash", "/runs"):
        assert tab.open(route, path=agent.path) == 200
        assert tab.open(route, path="/") < 500
    tab.click("Files")
    assert tab.texts(".name") == [agent.name]
    root.tokens.revoke(agent.name)
    expect(tab.page.get_by_label("Token")).to_be_visible()
    sign_in(tab, agent.secret)
    assert {tab.open(route) for route in ("/", "/files", "/runs", "/cluster")} == {401}


def test_the_operator_signs_in_with_the_admin_secret_and_out(visit, shared, cluster, agent):
    tab = visit(f"{shared}review?copy={agent.name}/{agent.name}")
    sign_in(tab, cluster.folder.token)
    assert "lr: 0.001" in tab.texts(".add .text")
    cookies = tab.page.context.cookies()
    tab.click("Sign out")
    tab.page.context.add_cookies(cookies)
    assert tab.open("/") == 401


def test_the_operator_sees_the_backup_and_the_space(tab, cluster, root):
    tab.click("Cluster")
    environ = os.environ | cluster.folder.environment | {"NOKV_TOKEN": cluster.folder.token}
    backup = [sys.executable, "-m", "nokv", "backup"]
    for state, light in (("off", "warn"), ("on", "good")):
        subprocess.run([*backup, "continuous", state], env=environ, check=True)
        expect(tab.page.locator(f"#continuous .{light}")).to_be_visible()
        assert [one.is_on for one in root.backup_status()] == [state == "on"]
    subprocess.run([*backup, "create"], env=environ, check=True)
    expect(tab.main).to_contain_text(root.backups()[0].name)
    tab.audit("cluster")
    root.publish("/models", {"old": os.urandom(3 << 20), "new": os.urandom(5 << 20)})
    root.snapshots.create("/models", "monday")
    root.unlink("/models/old")
    tab.click("Count the space")
    expect(tab.page.locator("li", has_text="monday")).to_contain_text("3.0 MiB")
    tab.audit("space")


def test_a_dead_leader_and_a_lost_majority(tab, visit, shared, cluster, agent, root):
    guest = visit(shared)
    sign_in(guest, agent.secret)
    tab.click("Review", agent.name)
    dead = [cluster.leader()]
    cluster.kill(dead[0])
    tab.click("Merge", "Cluster")
    assert "0.001" in root.read_text(f"{agent.path}/config.yaml")
    assert sorted(tab.texts(".badge")) == ["down", "follower", "leader"]
    dead.append(cluster.leader())
    cluster.kill(dead[1])
    for node in dead:
        expect(tab.page.locator(".state:has(.bad)")).to_contain_text(
            cluster.folder.member(node).rpc_address
        )
    tab.audit("cluster-down")
    with driving.console(cluster, "--timeout", "3", token=cluster.folder.token) as link:
        late = visit(link)
        late.click("See which nodes are down")
        assert late.texts(".badge").count("down") == 2
    guest.open("/cluster")
    expect(guest.page.locator(".badge.warn")).to_have_count(1)
    assert guest.texts(".badge").count("down") == 2
    for node in dead:
        cluster.start_node(node)
    expect(tab.page.locator(".state .good")).to_be_visible()
