"""A simulated distant bucket: `far.go` in front of an S3 server on loopback."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from contextlib import ExitStack
from pathlib import Path

from nokv.testing.programs import run_go

DELAY_MS, TAIL_MS = 30, 300
DELAYS = f"{DELAY_MS} ms a request, {TAIL_MS} ms for every hundredth, 80 MB/s each"


class Distant:
    """The proxy, which ends with the stack. It is compiled into `folder`."""

    def __init__(self, stack: ExitStack, folder: Path, endpoint: str) -> None:
        program = folder / "far"
        run_go("build", "-o", str(program), str(Path(__file__).with_name("far.go")))
        command = [str(program), endpoint.rpartition(":")[2]]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        assert process.stdout is not None
        self.endpoint = f"http://{process.stdout.readline().strip()}"

    def counts(self) -> dict[str, int]:
        """Return all `gets`, those of `blocks`, the `puts`, and the bytes `down` and `up`."""
        return self._ask("")

    def set_tail(self, tail_ms: int) -> None:
        """Let every hundredth request wait so long; 0: no longer than the others."""
        self._ask(f"?tail={tail_ms}ms")

    def set_delay(self, delay_ms: int) -> None:
        """Let every request wait so long."""
        self._ask(f"?delay={delay_ms}ms")

    def _ask(self, query: str) -> dict[str, int]:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"{self.endpoint}/_far{query}") as answer:
            return dict(json.load(answer))
