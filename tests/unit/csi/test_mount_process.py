"""The port for the metrics of a mount."""

from __future__ import annotations

import asyncio
import errno
import socket
from http import HTTPStatus

import pytest
import uvloop

from nokv.monitoring.http import TEXT, Answer, HttpServer
from nokv_csi.mount_process import Child


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_the_port_is_reserved_before_each_process_of_a_mount(run, tmp_path):
    async def main():
        child = Child("volume", str(tmp_path))
        pages = {"/metrics": lambda: Answer(HTTPStatus.OK, TEXT, b"page")}
        for _ in range(2):
            with socket.socket() as other, pytest.raises(OSError, match=str(errno.EADDRINUSE)):
                other.bind(("127.0.0.1", child._port))
            assert await child.metrics() == ""
            server = HttpServer(f"127.0.0.1:{child._port}", pages)
            await server.start()
            assert await child.metrics() == "page"
            await server.stop()
        await child.stop()

    run(main())
