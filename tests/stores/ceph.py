"""A Ceph cluster with an S3 gateway on loopback: one monitor, one OSD on a file, one RGW.

conda-forge has no Ceph. Debian's packages are unpacked beside the other programs, not installed.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import uuid
from pathlib import Path
from typing import Any

import botocore.session

from nokv.local.ports import free_ports
from nokv.testing.minio import HttpServer
from nokv.testing.programs import FOLDER, ProgramUnavailable

ROOT = FOLDER / "ceph"
PACKAGES = ("radosgw", "ceph-mon", "ceph-osd")
COMMAND_TIMEOUT_S = 180.0

CONFIGURATION = """
[global]
fsid = {cluster}
mon_host = [v2:127.0.0.1:{ports[0]},v1:127.0.0.1:{ports[1]}]
mon_initial_members = a
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
ms_mon_client_mode = crc
ms_mon_service_mode = crc
ms_mon_cluster_mode = crc
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
ms_bind_port_min = {ports[2]}
ms_bind_port_max = {last_port}
osd_pool_default_size = 1
osd_pool_default_min_size = 1
osd_pool_default_pg_num = 8
osd_pool_default_pg_autoscale_mode = off
mon_allow_pool_size_one = true
mon_max_pg_per_osd = 1000
osd_crush_chooseleaf_type = 0
crush_location = root=default host=here
bluestore_block_create = true
bluestore_block_size = 16000000000
osd_memory_target = 1073741824
plugin_dir = {libraries}/ceph
erasure_code_dir = {libraries}/ceph/erasure-code
osd_class_dir = {libraries}/rados-classes
run_dir = {folder}
admin_socket = {folder}/$name.asok
log_file = {folder}/$name.log
mon_cluster_log_file = {folder}/cluster.log
mon_data = {folder}/mon
osd_data = {folder}/osd
rgw_data = {folder}/rgw
keyring = {folder}/keyring
rgw_frontends = beast endpoint=127.0.0.1:{port}
"""


def install() -> None:
    """Unpack Ceph once, even if several workers of pytest need it at the same time.

    Raises:
        ProgramUnavailable: this is no Debian with Ceph in its package lists.
    """
    FOLDER.mkdir(exist_ok=True)
    with open(FOLDER / "ceph.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (ROOT / "complete").exists():
            _unpack()


def _unpack() -> None:
    packages = ROOT / "packages"
    packages.mkdir(parents=True, exist_ok=True)
    script = f"""
        apt-get install --simulate --no-install-recommends {" ".join(PACKAGES)} |
            awk '/^Inst/ {{print $2}}' | xargs apt-get download
        for package in *.deb; do dpkg -x "$package" ..; done
        rm -r ../packages
        touch ../complete
    """
    try:
        subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=packages,
            check=True,
            capture_output=True,
            text=True,
        )
    except FileNotFoundError as error:
        raise ProgramUnavailable(f"cannot unpack Ceph: {error}") from error
    except subprocess.CalledProcessError as error:
        reason = "; ".join(error.stderr.splitlines()[-3:])
        raise ProgramUnavailable(f"cannot unpack Debian's packages of Ceph: {reason}") from error


class Ceph(HttpServer):
    """Three daemons and their administrator's commands."""

    title = "Ceph RGW"

    def __init__(self, directory: Path, **options: Any) -> None:
        install()
        super().__init__(directory, **options)
        self._libraries = next(ROOT.glob("usr/lib/*/ceph")).parent
        self._others: list[subprocess.Popen[bytes]] = []

    def _variables(self) -> dict[str, str]:
        libraries = self._libraries
        more = ROOT / "lib" / libraries.name
        return {
            "LD_LIBRARY_PATH": f"{libraries}:{libraries}/ceph:{more}",
            "PYTHONPATH": str(ROOT / "usr/lib/python3/dist-packages"),
            "PATH": f"{ROOT}/usr/bin:{os.environ['PATH']}",
            "CEPH_CONF": str(self.directory / "ceph.conf"),
        }

    def _admin(self, *command: str) -> None:
        """Run a command of Ceph."""
        done = subprocess.run(
            [ROOT / "usr/bin" / command[0], *command[1:]],
            env=os.environ | self._variables(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stdout}"

    def _spawn(self, program: str, name: str) -> None:
        with open(self.directory / f"{program}.out", "ab") as log:
            self._others.append(
                subprocess.Popen(
                    [ROOT / "usr/bin" / program, "-f", "-i", name],
                    env=os.environ | self._variables(),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            )

    def start(self) -> None:
        """Start all three; the first time, make the cluster and the administrator's key."""
        is_new = not (self.directory / "ceph.conf").exists()
        disk = str(uuid.uuid4())
        if is_new:
            self._make_monitor()
        self._spawn("ceph-mon", "a")
        if is_new:
            self._admin("ceph", "osd", "new", disk)
            self._admin("ceph-osd", "-i", "0", "--mkfs", "--osd-uuid", disk)
        self._spawn("ceph-osd", "0")
        if is_new:
            self._admin(
                *("radosgw-admin", "user", "create", "--uid=tests", "--display-name=tests"),
                *(f"--access-key={self.access_key}", f"--secret-key={self.secret_key}"),
            )
        super().start()

    def _make_monitor(self) -> None:
        folder = self.directory
        cluster, ports = str(uuid.uuid4()), free_ports(3)
        for name in ("mon", "osd", "rgw"):
            (folder / name).mkdir()
        text = CONFIGURATION.format(
            cluster=cluster,
            ports=ports,
            last_port=ports[2] + 40,
            port=self._port,
            folder=folder,
            libraries=self._libraries,
        )
        (folder / "ceph.conf").write_text(text)
        places = f"[v2:127.0.0.1:{ports[0]},v1:127.0.0.1:{ports[1]}]"
        places_file, keyring = str(folder / "monmap"), str(folder / "keyring")
        self._admin("monmaptool", "--create", "--fsid", cluster, "--addv", "a", places, places_file)
        self._admin(
            *("ceph-authtool", "--create-keyring", keyring),
            *("--gen-key", "-n", "mon.", "--cap", "mon", "allow *"),
        )
        self._admin("ceph-mon", "--mkfs", "-i", "a", "--monmap", places_file, "--keyring", keyring)

    def _command(self) -> list[str]:
        return [str(ROOT / "usr/bin/radosgw"), "-f", "-n", "client.admin"]

    def stop(self) -> None:
        """Stop all three, the gateway first."""
        super().stop()
        while self._others:
            process = self._others.pop()
            process.terminate()
            process.wait()

    def tools(self) -> str:
        variables = " ".join(f"{name}='{value}'" for name, value in self._variables().items())
        return f"""
            radosgw-admin() {{ {variables} {ROOT}/usr/bin/radosgw-admin "$@"; }}
        """

    def share(self, bucket: str, policy: str) -> None:
        """Create a bucket of the user `tests`, and let others use it."""
        client = botocore.session.get_session().create_client(
            "s3",
            region_name=self.region,
            endpoint_url=self.endpoint,
            aws_access_key_id=self.access_key,
            aws_secret_access_key=self.secret_key,
        )
        client.create_bucket(Bucket=bucket)
        client.put_bucket_policy(Bucket=bucket, Policy=policy)
