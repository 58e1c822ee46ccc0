"""A simulated network: a namespace in which `delay.c` delays every packet to 127.0.0.1.

Programs keep their addresses, so no link of any system can bypass the delay.
"""

from __future__ import annotations

import ctypes
import os
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

CLONE_NEWNET: Final = 0x40000000
DEVICE: Final = "delay"
ROUTES: Final = f"""
link set lo up
link set {DEVICE} up mtu 65535 txqueuelen 10000
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 1
rule add priority 1 iif lo lookup 1
rule add priority 2 lookup local
rule delete priority 0
"""
"""Commands of ip(8). Packets leave through the device, and are local on their return."""


@contextmanager
def delayed(added_ms: float) -> Iterator[None]:
    """Add to each round trip of this thread, and of its later threads and children.

    They never reach another network again, so install all programs first.
    """
    with tempfile.TemporaryDirectory() as folder:
        source = Path(__file__).with_name("delay.c")
        subprocess.run(["cc", "-O2", "-o", f"{folder}/delay", source], check=True)
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise SystemExit(
                f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}"
            )
        command = [f"{folder}/delay", DEVICE, str(round(added_ms / 2 * 1e6))]
        # In its own session, because mounts still need the network after Ctrl-C.
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        ) as process:
            if process.stdout is None or not process.stdout.readline():
                raise SystemExit("cannot create the device that delays packets")
            for name in ("route_localnet", "accept_local"):
                Path("/proc/sys/net/ipv4/conf", DEVICE, name).write_text("1")
            subprocess.run(["ip", "-batch", "-"], input=ROUTES, text=True, check=True)
            yield


def round_trip_ms() -> str:
    """Return the median and the 99th percentile of a byte's round trip over TCP."""
    took_ms = []
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), timeout=10) as near,
        server.accept()[0] as far,
    ):
        for _ in range(500):
            start_s = time.perf_counter()
            near.send(b".")
            far.send(far.recv(1))
            near.recv(1)
            took_ms.append((time.perf_counter() - start_s) * 1e3)
    return f"{statistics.median(took_ms):.2f} (p99 {statistics.quantiles(took_ms, n=100)[-1]:.2f})"
