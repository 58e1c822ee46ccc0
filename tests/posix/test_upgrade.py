"""Mounts of the last release and of this build work while their cluster is upgraded."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.cluster.builds import unpack_released
from tests.cluster.test_upgrade import DEADLINE_S, equal_digests, released_cluster
from tests.posix.conftest import NOKV, RELEASE, Namespace

import nokv
from nokv.types.formats import RELEASED_FORMATS

pytestmark = [pytest.mark.fuse, pytest.mark.cluster, pytest.mark.mount]

WRITER = """
n=0; exec 3>> /mnt/old-back/log 4>> /mnt/new-back/log
until [ -e /mnt/stop ]; do
    n=$((n + 1)); echo $n >&3; echo $n >&4; sync /mnt/old-back/log /mnt/new-back/log
    echo old $n > /mnt/old/shared/f; [ "$(cat /mnt/new/shared/f)" = "old $n" ]
    echo new $n > /mnt/new/shared/f; [ "$(cat /mnt/old/shared/f)" = "new $n" ]
    cat /mnt/old/quiet/f /mnt/new/quiet/f > /dev/null
    if rm /mnt/asked 2> /dev/null; then echo $n; fi
    sleep 0.1
done
echo $n"""


@pytest.mark.timeout(900)
def test_mounts_with_write_back_and_delegations_go_on(tmp_path: Path) -> None:
    build = unpack_released(tmp_path / "released", RELEASED_FORMATS[-1])
    with (
        released_cluster(build, RELEASED_FORMATS[-1], tmp_path / "cluster") as cluster,
        Namespace(cluster.addresses, tmp_path) as space,
        nokv.connect_sync(cluster.addresses) as fs,
    ):
        fs.mkdir("/shared")
        fs.publish("/quiet", {"f": b"before"})
        for name, path in (("old", build["PYTHONPATH"]), ("new", "")):
            fs.workspaces.create(f"/{name}")
            mount = f"PYTHONPATH={path} {' '.join(NOKV)} mount --daemon --log {space.log}"
            space.shell(f"""mkdir /mnt/{name} /mnt/{name}-back
                {mount} /mnt/{name} --cache-metadata
                {mount} /mnt/{name}-back --write-back --subdir /{name}""")
        with space.start("sh", "-ec", WRITER, stdout=subprocess.PIPE) as writer:

            def wait_for_work() -> None:
                for _ in range(3):
                    space.shell("touch /mnt/asked")
                    assert writer.stdout.readline(), space.log.read_text()

            try:
                for node in cluster.nodes:
                    wait_for_work()
                    assert cluster.stop(node) == 0
                    cluster.restart(node, DEADLINE_S)
                cluster.wait_upgraded(DEADLINE_S)
                wait_for_work()
                fs.write_bytes("/quiet/f", b"after")
                assert space.shell("cat /mnt/old/quiet/f /mnt/new/quiet/f") == "after" * 2
                if RELEASE >= (6, 9):
                    shutil.rmtree(tmp_path / "released")  # so the successors are of this build
                    for directory in ("/mnt/old", "/mnt/old-back"):
                        space.nokv("mount", "--reload", directory)
                    wait_for_work()
            finally:
                space.shell("touch /mnt/stop")
                last = writer.communicate()[0]
        for name in ("old", "new"):
            space.nokv("umount", f"/mnt/{name}")
            space.nokv("umount", f"/mnt/{name}-back")
            assert [*map(int, fs.read_bytes(f"/{name}/log").split())] == [*range(1, int(last) + 1)]
            assert not fs.workspaces.is_incomplete(f"/{name}")
        asyncio.run(equal_digests(cluster))
