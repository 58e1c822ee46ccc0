"""The playbook's promises when something is wrong. Each test leaves a healthy cluster."""

import json
import shutil
import zipfile
from contextlib import ExitStack, contextmanager

import pytest
from tests.hosts import checks, software
from tests.hosts.by_hand import certs
from tests.hosts.checks import CONFIG, WITH_KEYS
from tests.hosts.machines import boot, until
from tests.hosts.playbook import Playbook
from tests.hosts.services import KEYS

pytestmark = pytest.mark.hosts

IDENTITY = "var/lib/nokv/data/node.json"


@pytest.fixture(scope="module")
def playbook(network, wheel):
    """A cluster whose creation was interrupted. Its third node is also a compute node."""
    playbook, (first, second, _) = Playbook(network, wheel), network.nodes
    playbook.inventory["nokv_compute"]["hosts"]["node3"] = None
    playbook.variables["ansible_user"] = "alice"
    for machine in network.machines:
        machine.run("useradd -m alice; cp -r .ssh ~alice; chown -R alice ~alice")
        machine.write("/etc/sudoers.d/alice", "Defaults umask=077\nalice ALL=NOPASSWD: ALL\n")
    check_refused(playbook, "--limit", "--limit", "node1,node2")
    with changed(second, "mkdir -p /var/lib/nokv/data/node.json.new", "rm -r /var/lib/nokv"):
        assert "node.json" in playbook.attempt().errors
    cluster = json.loads((first.disk / IDENTITY).read_text())["cluster"]["cluster"]
    first.run("rm -r /var/lib/nokv")  # Only the third node knows the cluster now.
    playbook.run()
    assert [one["cluster"] for one in checks.status(network)] == [cluster] * 3
    return playbook


@contextmanager
def changed(machine, change, undo):
    machine.run(change)
    try:
        yield
    finally:
        machine.run(undo)


def without(node, path):
    away, back = f"mv {path} {path}.away", f"mv -T {path}.away {path}"
    return changed(node, f"systemctl stop nokv; {away}", f"{back}; systemctl start nokv")


def check_refused(playbook, culprit, *options, **variables):
    run = playbook.attempt(*options, **variables)
    assert (bool(run.code), run.changes) == (True, 0)
    assert culprit in run.errors


def rebuilt(wheel, folder):
    """Return a wheel of the same version with one more file."""
    other = shutil.copy(wheel, folder)
    with zipfile.ZipFile(other, "a") as archive:
        archive.writestr("nokv/rebuilt", "")
    return other


def test_a_second_run_changes_nothing(network, playbook):
    def state():
        files = "find /etc /opt/nokv/bin /opt/nokv/wheel.sha256 -type f -printf '%p %C@\\n' | sort"
        mount = checks.stats(network.compute, "/mnt/ai")["process"]
        return [one.run(files) for one in network.machines], checks.node_processes(network), mount

    before = state()
    assert playbook.run().changes == 0
    assert playbook.run("--limit", "gpu1").changes == 0
    assert state() == before


@pytest.mark.usefixtures("playbook")
def test_backups_are_scheduled(network):
    listing = f"{WITH_KEYS} nokv backup list {CONFIG}"
    until(lambda: " complete " in network.nodes[0].run(listing), "a backup is complete")


def test_secrets_remain_where_they_belong(network, playbook):
    ca_key = (playbook.certs / "ca.key").read_text().splitlines()[1]
    secret = network.nodes[0].run(f"nokv token cluster {CONFIG}")
    search = "grep -rlF -D skip -f - /etc /home /opt /root /run /tmp /var"
    for machine in network.machines:
        found = machine.attempt(search, f"{ca_key}\n{secret}".encode()).stdout.split()
        assert found == ([f"/{IDENTITY}"] if machine in network.nodes else [])
        assert not machine.run("find /etc/nokv/environment /etc/nokv/*.key -perm /007")
    assert not [one for one in playbook.certs.iterdir() if secret in one.read_text()]


def test_wiped_nodes_get_no_second_cluster(network, playbook, tmp_path):
    with ExitStack() as stack:
        stack.enter_context(without(network.nodes[0], "/var/lib/nokv"))
        check_refused(playbook, "node1")
        check_refused(playbook, "node1", "--limit", "node1", nokv_certs=tmp_path)
        for node in network.nodes[1:]:
            stack.enter_context(without(node, "/var/lib/nokv"))
        check_refused(playbook, "node1", nokv_certs=tmp_path)
        for node in network.nodes:
            stack.enter_context(changed(node, "mv /etc/nokv .", "rm -rf /etc/nokv; mv nokv /etc"))
        check_refused(playbook, "node1")
    checks.wait_until_ready(network)


def test_an_unreachable_node_leaves_only_the_compute_nodes(network, playbook, wheel, tmp_path):
    processes = checks.node_processes(network)[1:]
    network.nodes[0].shut_down()
    try:
        check_refused(playbook, "10.0.0.1")
        check_refused(playbook, "10.0.0.1", "--limit", "node2,node3")
        other = rebuilt(wheel, tmp_path)
        check_refused(playbook, "nokv_wheel", "--limit", "nokv_compute", nokv_wheel=other)
        playbook.run("--limit", "nokv_compute", nokv_environment=KEYS | {"CHANGED": "1"})
        for machine in (network.compute, network.nodes[2]):
            machine.run("grep CHANGED /etc/nokv/environment")
    finally:
        boot(network.nodes[0])
    checks.wait_until_ready(network)
    assert checks.node_processes(network)[1:] == processes
    playbook.run()


def test_only_a_lost_node_is_replaced(network, playbook, monkeypatch):
    first, second, _ = network.nodes
    check_refused(playbook, "nokv_replace", nokv_replace=2)
    with without(second, "/var/lib/nokv"):
        check_refused(playbook, "node 2", nokv_replace=7)
        monkeypatch.setitem(playbook.inventory["nokv_nodes"]["hosts"]["node2"], "nokv_node", 4)
        check_refused(playbook, "nokv_replace")
        check_refused(playbook, "Node 2", nokv_replace=7)
        check_refused(playbook, "--limit", "--limit", "node2", nokv_replace=2)
        with changed(first, "systemctl stop nokv", "systemctl start nokv"):
            check_refused(playbook, "majority", nokv_replace=2, nokv_wait_s=3)
    checks.wait_until_ready(network)


def test_a_lost_ca_is_not_replaced(playbook, tmp_path):
    check_refused(playbook, str(tmp_path), nokv_certs=tmp_path)
    assert not list(tmp_path.iterdir())
    certs(tmp_path, "init", "--cluster", "0" * 32)
    check_refused(playbook, str(tmp_path), nokv_certs=tmp_path)


def test_an_inventory_that_does_not_fit_is_refused(playbook, wheel, tmp_path, monkeypatch):
    check_refused(playbook, "nokv_wheel", nokv_wheel=software.released("wheel"))
    check_refused(playbook, "--limit", "--limit", "gpu1", nokv_wheel=rebuilt(wheel, tmp_path))
    run = playbook.attempt(nokv_settings={"rpc": {"misspelt": 1}})
    assert (bool(run.code), run.changes) == (True, 0)
    monkeypatch.setitem(playbook.inventory["nokv_nodes"]["hosts"]["node3"], "nokv_node", 4)
    check_refused(playbook, "nokv_node")


def test_an_unhealthy_cluster_is_not_upgraded(network, playbook, wheel, tmp_path):
    with changed(network.nodes[2], "systemctl stop nokv", "systemctl start nokv"):
        check_refused(playbook, "10.0.0.3", nokv_wheel=rebuilt(wheel, tmp_path))
    checks.wait_until_ready(network)


def test_an_upgrade_stops_at_a_node_that_does_not_return(network, playbook, wheel, tmp_path):
    def have_the_wheel():
        return [any(one.disk.glob("opt/nokv/lib/*/*/nokv/rebuilt")) for one in network.machines]

    before, taken = checks.node_processes(network), {"http": {"listen": "127.0.0.1:22"}}
    run = playbook.attempt(nokv_wheel=rebuilt(wheel, tmp_path), nokv_settings=taken, nokv_wait_s=4)
    assert run.code
    assert have_the_wheel() == [True, False, False, False]
    playbook.run("--limit", "node1", nokv_force=True)
    assert [one["ready"] for one in checks.status(network)] == [True] * 3
    assert checks.node_processes(network)[1:] == before[1:]


def test_certificates_that_expire_soon_are_renewed(network, playbook):
    holders = {
        "node-2": (network.nodes[1], "/etc/nokv/node-2"),
        "client-gpu1": (network.compute, "/etc/nokv/client"),
    }
    for name, (machine, path) in holders.items():
        for file in playbook.certs.glob(f"{name}.*"):
            file.unlink()
        certs(playbook.certs, *name.split("-"), "--days", "10")
        for file in playbook.certs.glob(f"{name}.*"):
            machine.write(path + file.suffix, file.read_text())
    before = checks.node_processes(network), (playbook.certs / "node-1.crt").read_text()
    playbook.run()
    lasts = f"openssl x509 -checkend {300 * 86400}"
    network.compute.run(f"{lasts} < /etc/nokv/client.crt; {WITH_KEYS} nokv ls /")
    network.compute.run(f"(openssl s_client -connect 10.0.0.2:7101 || true) | {lasts}")
    assert (checks.node_processes(network), (playbook.certs / "node-1.crt").read_text()) == before


def test_no_mount_is_unmounted(network, playbook):
    compute, table = network.compute, "grep fuse.nokv /proc/self/mountinfo"
    # A new process of this mount will not find its key.
    compute.run(f"""{WITH_KEYS} mkdir /mnt/stuck; cp /etc/nokv/client.key .
        NOKV_TLS_KEY=/root/client.key nokv mount /mnt/stuck --daemon
        rm client.key /opt/nokv/wheel.sha256""")
    before, reloads = compute.run(table), checks.stats(compute, "/mnt/ai")["reloads"]
    for mount in ({"fstab": True, "options": "read-only"}, {"fstab": False, "subdir": "/runs"}):
        run = playbook.run("--limit", "gpu1", nokv_mounts=[{"path": "/mnt/ai", **mount}])
        listed = run.output.partition('"not_reloaded"')[2].partition("TASK [")[0]
        assert ("/mnt/stuck" in listed, "/mnt/ai" in listed) == (True, False)
        assert ("/mnt/ai" in compute.run("cat /etc/fstab")) == mount["fstab"]
    assert compute.run(table) == before
    assert checks.stats(compute, "/mnt/ai")["reloads"] == reloads + 1
    compute.run("touch /mnt/ai/file; cat /mnt/stuck/runs/file; umount /mnt/stuck")


def test_a_revoked_machine_is_reported_and_gets_a_new_name(network, playbook):
    network.nodes[0].run("nokv certs revoke gpu1")
    assert playbook.attempt("--limit", "gpu1").code
    assert "FAIL  mount /mnt/ai" in network.compute.attempt("nokv doctor").stdout
    playbook.inventory["nokv_compute"]["hosts"]["gpu1"]["nokv_client"] = "gpu1-b"
    playbook.run("--limit", "gpu1")
    network.compute.run("touch /mnt/ai/renamed; nokv doctor")


def test_a_new_ca_replaces_all_certificates(network, playbook, tmp_path):
    certs(tmp_path, "init", "--cluster", checks.status(network)[0]["cluster"])
    old, new = ((folder / "ca.crt").read_text() for folder in (playbook.certs, tmp_path))
    for trusted in (old + new, new + old, new):
        (playbook.certs / "ca.crt").write_text(trusted)
        if trusted.startswith(new):
            shutil.copy(tmp_path / "ca.key", playbook.certs)
        playbook.run()
    for node in network.nodes:
        node.run("systemctl restart nokv")
        checks.wait_until_ready(network)
    network.compute.run(f"touch /mnt/ai/trusted; {WITH_KEYS} nokv stat /runs/trusted")
