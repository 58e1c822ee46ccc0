"""The S3 servers that `make test-stores` tests, each with its administrator's tools.

`title` names the server's example in `docs/guides/s3-servers.md`, and `tools` is shell text that
lets the example's commands find this server.
"""

from __future__ import annotations

import json
import secrets
import subprocess
from pathlib import Path
from typing import Any

from tests.stores.ceph import Ceph

from nokv.local.ports import free_ports
from nokv.testing import minio
from nokv.testing.minio import HttpServer
from nokv.testing.programs import program


class MinIO(minio.MinIO):
    """MinIO as conda-forge has it last."""

    title = "MinIO"

    def tools(self) -> str:
        host = self.endpoint.replace("://", f"://{self.access_key}:{self.secret_key}@")
        return f"""
            mc() {{ MC_HOST_minio={host} {program("minio-client")} "$@"; }}
        """


class MinIO2024(MinIO):
    """The last MinIO that refuses a bulk deletion without Content-MD5."""

    program = "minio-2024"


class SeaweedFS(HttpServer):
    """Master, volume server, filer and S3 gateway in one process."""

    title = "SeaweedFS"

    def _command(self) -> list[str]:
        if not self.directory.joinpath("s3.json").exists():
            self._ports = free_ports(7)
            keys = {"accessKey": self.access_key, "secretKey": self.secret_key}
            admin = {"name": "admin", "credentials": [keys], "actions": ["Admin"]}
            (self.directory / "s3.json").write_text(json.dumps({"identities": [admin]}))
        master, master_grpc, volume, volume_grpc, filer, filer_grpc, s3_grpc = self._ports
        options = {
            "dir": self.directory,
            "ip": "127.0.0.1",
            "ip.bind": "127.0.0.1",
            "master.port": master,
            "master.port.grpc": master_grpc,
            "master.volumeSizeLimitMB": 1024,
            "volume.max": 4096,  # each bucket needs a volume; 0 would allow one for each free GiB
            "volume.port": volume,
            "volume.port.grpc": volume_grpc,
            "volume.preStopSeconds": 0,
            "filer.port": filer,
            "filer.port.grpc": filer_grpc,
            "filer.localSocket": self.directory / "filer.sock",
            "s3.port": self._port,
            "s3.port.grpc": s3_grpc,
            "s3.port.iceberg": 0,
            "s3.localSocket": self.directory / "s3.sock",
            "s3.config": self.directory / "s3.json",
        }
        given = [f"-{name}={value}" for name, value in options.items()]
        return [str(program("seaweedfs")), "server", "-filer", "-s3", *given]

    def _variables(self) -> dict[str, str]:
        return {"WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"}  # otherwise each bucket begins with seven

    def tools(self) -> str:
        master, master_grpc, _, _, filer, filer_grpc, _ = self._ports
        servers = f"-master=127.0.0.1:{master}.{master_grpc} -filer=127.0.0.1:{filer}.{filer_grpc}"
        return f"""
            weed() {{ {program("seaweedfs")} "$@" {servers}; }}
        """


class Garage(HttpServer):
    """One node; its keys have a form of their own."""

    title = "Garage"
    region = "garage"

    def __init__(self, directory: Path, **options: Any) -> None:
        keys = options.pop("keys", None) or ("GK" + secrets.token_hex(12), secrets.token_hex(32))
        super().__init__(directory, keys=keys, **options)
        self._config = directory / "garage.toml"

    def _garage(self, *arguments: str) -> str:
        command = [program("garage"), "-c", self._config, *arguments]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    def start(self) -> None:
        """Start it; the first time, also give the node its place and make the first key."""
        is_new = not self._config.exists()
        if is_new:
            rpc = f"127.0.0.1:{free_ports(1)[0]}"
            self._config.write_text(f"""
                metadata_dir = "{self.directory}/meta"
                data_dir = "{self.directory}/data"
                db_engine = "lmdb"
                replication_factor = 1
                rpc_bind_addr = "{rpc}"
                rpc_public_addr = "{rpc}"
                rpc_secret = "{secrets.token_hex(32)}"
                [s3_api]
                s3_region = "{self.region}"
                api_bind_addr = "127.0.0.1:{self._port}"
            """)
        super().start()
        if is_new:
            node = self._garage("node", "id", "-q")[:16]
            self._garage("layout", "assign", "-z", "here", "-c", "20G", node)
            self._garage("layout", "apply", "--version", "1")
            self._garage("key", "import", "--yes", "-n", "tests", self.access_key, self.secret_key)
            self._garage("key", "allow", "--create-bucket", "tests")

    def _command(self) -> list[str]:
        return [str(program("garage")), "-c", str(self._config), "server"]

    def _variables(self) -> dict[str, str]:
        return {}

    def tools(self) -> str:
        return f"""
            garage() {{ {program("garage")} -c {self._config} "$@"; }}
        """


SERVERS: dict[str, type[MinIO | SeaweedFS | Garage | Ceph]] = {
    "minio": MinIO,
    "minio-2024": MinIO2024,
    "seaweedfs": SeaweedFS,
    "garage": Garage,
    "ceph": Ceph,
}
