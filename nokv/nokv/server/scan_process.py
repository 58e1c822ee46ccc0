"""Runs the scan of a store in a child process, because LMDB may crash on a damaged file.

`python -m nokv.server.scan_process PATH PARENT` prints one `Finding`, or why there is none.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

from nokv.kv.errors import StoreDamaged, StoreFailed
from nokv.kv.lmdb_store import open_reader
from nokv.kv.scan import Finding, scan
from nokv.server.process import CRASHES, die_with_parent

ATTEMPTS: Final = 2
"""A scan that crashes so often has found damage."""
NICENESS: Final = 10


class ScanFailed(Exception):
    """A scan has ended without a result. That says nothing about the store."""


class ScanProcess:
    """One running scan. Raises OSError if it cannot start."""

    def __init__(self, path: Path) -> None:
        self._command = [sys.executable, "-m", __name__, str(path), str(os.getpid())]
        self._crashes = 0
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )

    def poll(self) -> Finding | None:
        """Return the result, or None while the scan runs. Raises ScanFailed, OSError."""
        if (code := self._process.poll()) is None:
            return None
        output, _ = self._process.communicate()
        if not code:
            return Finding(*json.loads(output))
        if code not in CRASHES:
            raise ScanFailed(output.decode(errors="replace") or f"it ended with code {code}")
        self._crashes += 1
        if self._crashes == ATTEMPTS:
            return Finding(f"reading the records crashes with {signal.Signals(-code).name}")
        self._process = self._start()
        return None

    def wait(self) -> Finding:
        """Return the result. Raises as `poll`."""
        while (found := self.poll()) is None:
            self._process.wait()
        return found

    def cancel(self) -> None:
        """End a scan that has no result yet."""
        self._process.kill()
        self._process.communicate()


def main() -> int:
    """Scan a store, and return the exit code."""
    die_with_parent(int(sys.argv[2]))
    os.nice(NICENESS)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core would contain the whole store
    try:
        with open_reader(Path(sys.argv[1])) as reader:
            found = scan(reader)
    except StoreDamaged as error:
        found = Finding(error.what)
    except (StoreFailed, MemoryError) as error:
        sys.stdout.write(repr(error)[:500])
        return 1
    sys.stdout.write(json.dumps(found))
    return 0


if __name__ == "__main__":
    sys.exit(main())
