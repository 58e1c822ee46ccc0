"""Each code block of deploy.md and compute-nodes.md works on bare machines."""

import secrets
import shutil

import pytest
from tests.hosts import by_hand, checks, software
from tests.hosts.by_hand import Page, append
from tests.hosts.machines import boot

pytestmark = pytest.mark.hosts


def check_mount_returns(compute):
    compute.shut_down()
    boot(compute)
    compute.run("cmp README.md /mnt/ai/README.md")


def set_up_compute_node(network, page):
    compute = network.compute
    by_hand.install_client(network, page)
    network.nodes[0].run(page["workspace create"])
    compute.run(page["mkdir"])
    assert compute.attempt("touch /mnt/ai/lost").returncode

    append(compute, "/etc/fstab", page["_netdev"])
    compute.run("sudo systemctl daemon-reload; sudo mount /mnt/ai; cp README.md /mnt/ai")
    check_mount_returns(compute)
    compute.run("umount /mnt/ai; : > /etc/fstab")

    append(compute, "/etc/nokv/environment", page["NOKV_MOUNT_OPTIONS="])
    compute.run(page["systemctl enable"])
    check_mount_returns(compute)
    compute.run(f"exec < /mnt/ai/README.md\n{page['--reload']}cmp README.md")
    assert checks.stats(compute, "/mnt/ai")["reloads"] == 1
    compute.shut_down()


def move_the_second_node(network, page):
    first, second, third = network.nodes
    second.run("ip address add 10.0.0.12/24 dev host0")
    second.run("sed -i.old s/10.0.0.2:/10.0.0.12:/ /etc/nokv/node.toml; systemctl restart nokv")
    for node in (first, third):
        node.run("cp /etc/nokv/node.toml{,.old}")
        append(node, "/etc/nokv/node.toml", page["[members.2]"])
        node.run("systemctl restart nokv")
    checks.wait_until_ready(network)
    for node in network.nodes:
        node.run("mv /etc/nokv/node.toml{.old,}")


def begin_again_with_nokv_start(network, page, folder):
    for node in network.nodes:
        node.run("systemctl stop nokv; rm -r /var/lib/nokv/data")
    shutil.rmtree(network.folder / "minio/bucket/prefix")
    cluster = secrets.token_hex(16)
    script = page["nokv start"].replace("...", cluster, 1).replace("...", secrets.token_hex(32))
    by_hand.certs(folder, "init", "--cluster", cluster)
    for node in network.nodes:
        by_hand.give_certificate(node, folder, "node-any", f"node-{node.number}", "nokv")
        node.write("/srv/start", by_hand.with_endpoint(script))
        node.run("systemd-run --uid nokv sh -e /srv/start")
    checks.wait_until_ready(network)
    assert {one["cluster"] for one in checks.status(network)} == {cluster}


def test_the_commands_work_as_written(network, tmp_path):
    source = software.build("sdist", tmp_path)
    deploy, compute_nodes = Page(source, "deploy.md"), Page(source, "compute-nodes.md")
    by_hand.clone(network.machines, source)
    by_hand.deploy(network, deploy)
    set_up_compute_node(network, compute_nodes)
    move_the_second_node(network, deploy)
    begin_again_with_nokv_start(network, deploy, tmp_path / "certs")
    network.nodes[0].run(f"useradd alice\n{deploy['usermod']}sudo -u alice touch /srv/nokv/object")
    assert not deploy.unused | compute_nodes.unused
