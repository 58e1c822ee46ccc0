"""`nokv stats`, and the metrics of a mount."""

from __future__ import annotations

import json
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.unit.client.loopback import served

from nokv.local.ports import free_ports

pytestmark = pytest.mark.fuse


@pytest.mark.more
def test_figures_of_a_mount(namespace: Namespace, check_log: Callable[..., None]) -> None:
    check_log(namespace.log)
    (port,) = free_ports(1)  # nobody else takes it before the second mount
    address = f"127.0.0.1:{port}"
    with socket.create_server(("127.0.0.1", port)):
        taken = namespace.run(*NOKV, "mount", "--metrics", address, str(namespace.directory))
        assert (taken.returncode, "--metrics" in taken.stderr) == (1, True)
        assert namespace.shell("! findmnt $M") == ""
    namespace.mount("--metrics", address)
    namespace.shell("seq 20000 > $M/f; cat $M/f > /dev/null; ! cat $M/absent 2> /dev/null")
    size = int(namespace.shell("exec 3> $M/open; echo >&3; stat -c %s $M/f"))
    own = str(namespace.directory)
    found = json.loads(namespace.nokv("stats", own, "--json"))
    assert found["written_bytes"] == size + 1
    assert found["errors"]["ENOENT"] >= 1
    assert sum(found["operations"]["create"]["counts"]) == 2
    assert (list(found["nodes"].values()), found["store_failures"]) == ([True], 0)
    assert found["session_s"] > 0

    script = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read().decode())"
    page = namespace.run(sys.executable, "-c", script, f"http://{address}/metrics").stdout
    assert f"\nnokv_mount_written_bytes_total {size + 1}\n" in page
    assert '\nnokv_mount_request_seconds_count{operation="create"} 2\n' in page
    namespace.unmount()


@pytest.mark.mount
def test_stats_never_wait(tmp_path: Path, check_log: Callable[..., None]) -> None:
    """Neither for the cluster nor for the mount's process."""
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with ExitStack() as cluster:
        address = cluster.enter_context(served(bucket))
        with Namespace(address, tmp_path) as namespace:
            check_log(namespace.log)
            namespace.mount()
            own = str(namespace.directory)
            cluster.close()
            with namespace.start("mkdir", f"{own}/new") as program:
                while not (found := json.loads(namespace.nokv("stats", own, "--json")))["waiting"]:
                    pass
                assert list(found["nodes"].values()) == [False]
                namespace.signal(signal.SIGSTOP)
                assert "has not answered" in namespace.run(*NOKV, "stats", own).stderr
                namespace.shell("umount -i -f -l $M")
                program.wait(30)
            assert "is not a mount" in namespace.run(*NOKV, "stats", own).stderr


@pytest.mark.mount
@pytest.mark.skipif(not (shutil.which("ip") and shutil.which("curl")), reason="needs ip and curl")
def test_metrics_at_an_address_that_arrives_late(namespace: Namespace, tmp_path: Path) -> None:
    """All of it runs in a network namespace with nothing but loopback."""
    nokv, get = " ".join(NOKV), "curl -sf --noproxy '*'"
    (tmp_path / "script").write_text(f"""
        ip link set lo up; unset NOKV_CLUSTER; export XDG_DATA_HOME={tmp_path}
        {nokv} up --nodes 1
        {nokv} mount $M --daemon --log {tmp_path}/late.log --metrics 192.0.2.1:9567
        ip address add 192.0.2.1/32 dev lo
        until {get} 192.0.2.1:9567/metrics; do [ $? = 7 ]; done
        {get} 127.0.0.1:9567/metrics && exit 1
        {nokv} umount $M; {nokv} down""")
    assert "nokv_mount_open_files 0" in namespace.shell(f"M=$M unshare -n sh -e {tmp_path}/script")
