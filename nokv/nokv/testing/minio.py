"""MinIO on loopback, for the project's own tests and benchmarks."""

from __future__ import annotations

import http.client

from nokv.testing.programs import program
from nokv.testing.s3server import S3Server


class HttpServer(S3Server):
    """An S3 server that is ready when it answers over HTTP."""

    def _is_ready(self, printed: bytes) -> bool:
        """Return whether it answers; while it starts, it may answer 503."""
        del printed
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=1)
        try:
            connection.request("GET", "/")
            return connection.getresponse().status < http.client.INTERNAL_SERVER_ERROR
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()


class MinIO(HttpServer):
    """A MinIO server with its data in `directory`, used as `S3Server` is.

    `start` raises `ProgramUnavailable` if MinIO cannot be installed.
    """

    program = "minio"

    def _command(self) -> list[str]:
        address = f"127.0.0.1:{self._port}"
        return [str(program(self.program)), "server", "--address", address, str(self.directory)]

    def _variables(self) -> dict[str, str]:
        return {
            "MINIO_ROOT_USER": self.access_key,
            "MINIO_ROOT_PASSWORD": self.secret_key,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "MINIO_CI_CD": "1",  # accept a directory on the disk of the system
        }
