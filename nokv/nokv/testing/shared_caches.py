"""Shared caches on loopback, for tests and benchmarks. They need Debian's nginx."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from nokv.admin.certs import Minted, make_cache
from nokv.objects.cache.shared_settings import AUTHORITY_ENV, CACHES_ENV

START_S: Final = 90.0
NOKV: Final = (sys.executable, "-m", "nokv")


class Cache:
    """One process of `nokv cache serve`, which keeps its address across restarts."""

    def __init__(self, folder: Path, certificate: Minted, command: Sequence[str]) -> None:
        self.folder: Final = folder / "nokv-shared"
        self.certificate: Final = certificate
        self.address = self._metrics = "127.0.0.1:0"
        self._log = folder.with_suffix(".log")
        files = f"--dir={folder}", f"--cert={certificate.cert}", f"--key={certificate.key}"
        self.command: Final = [*command, *files, "--metrics=127.0.0.1:0"]
        self.start()

    def start(self) -> None:
        """Start it. Call `wait` next."""
        with self._log.open("w") as log:
            self.process = subprocess.Popen([*self.command, f"--listen={self.address}"], stderr=log)

    def wait(self) -> None:
        """Wait until it serves."""
        end_s, line = time.monotonic() + START_S, r"serving https://(\S+) and (\S+)\n"
        while not (found := re.search(line, self._log.read_text())):
            if self.process.poll() is not None or time.monotonic() > end_s:
                raise RuntimeError(f"the cache did not start: {self._log.read_text()}")
            time.sleep(0.05)
        self.address, self._metrics = found.groups()

    def stop(self) -> None:
        """End it with its nginx."""
        self.process.terminate()
        self.process.wait(START_S)

    def signal_nginx(self, number: signal.Signals) -> None:
        """Send a signal to all processes of its nginx."""
        os.killpg(int((self.folder / "nginx.pid").read_text()), number)

    def metric(self, name: str) -> float:
        """Return a metric, named without `nokv_cache_`."""
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            self._metrics
        ) as page:
            return float(page.read().decode().partition(f"\nnokv_cache_{name} ")[2].split()[0])

    def entries(self) -> list[Path]:
        """Return the files of the cached objects."""
        return [one for one in self.folder.glob("objects/*/*/*") if not one.suffix]


@contextmanager
def serving(
    folder: Path, cluster: str, count: int, size: str = "1GiB", nokv: Sequence[str] = NOKV
) -> Iterator[list[Cache]]:
    """Run caches for a cluster during a block."""
    certificate, caches = make_cache(folder, ["127.0.0.1"]), list[Cache]()
    command = [*nokv, "cache", "serve", f"--cluster={cluster}", f"--size={size}"]
    with ExitStack() as stack:
        for number in range(count):
            caches.append(Cache(folder / f"cache {number}", certificate, command))
            stack.callback(caches[-1].stop)
        for one in caches:
            one.wait()
        yield caches


def environment_of(caches: Sequence[Cache]) -> dict[str, str]:
    """Return the variables of their clients."""
    addresses = ",".join(one.address for one in caches)
    return {CACHES_ENV: addresses, AUTHORITY_ENV: str(caches[0].certificate.ca)}
