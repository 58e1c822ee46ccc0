"""Mounts of a campaign, each in a mount namespace of its own, as on another machine.

The kernel kills their processes when the campaign ends, also suspended ones. Then the namespaces
and what is mounted in them disappear.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from nokv.errors import ConfigError, Unavailable
from nokv.host import mounts
from nokv.objects.cache.default_place import is_suitable
from nokv.objects.cache.disk import DIR_ENV

TIED: Final = ("setpriv", "--pdeathsig", "KILL")
"""The command after it is killed when the thread that started it ends."""
WAIT_S: Final = 20
"""How long programs wait for a cluster that does not answer."""
START_S: Final = 120.0
BUSY_S: Final = 5.0
"""Programs that still use the mount after this time get errors."""


def check_mounts() -> None:
    """Raise ConfigError if this machine or this user cannot mount."""
    if os.geteuid():
        message = "this workload mounts the cluster in namespaces of its own, which needs root"
        raise ConfigError(message, hint="run nokv-campaign as root, or choose another workload")
    mounts.check()


def _with_own_cache(folder: Path) -> dict[str, str]:
    """Return the environment of a mount that shares its disk cache with no other one."""
    environ = {**os.environ, "XDG_CACHE_HOME": str(folder)}
    environ.pop(DIR_ENV, None)
    if not is_suitable(folder):  # For example, a mount has no cache on tmpfs unless it is named.
        environ[DIR_ENV] = str(folder)
    return environ


class Mount:
    """A directory that shows the cluster's namespace to the programs started with `enter`."""

    def __init__(
        self,
        folder: Path,
        cluster: str,
        options: Sequence[str] = (),
        prepare: Callable[[], None] = lambda: None,
        started: Callable[[str], None] = lambda _: None,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        """`prepare` runs before each start, and `started` after it, with what the mount logged."""
        self.directory: Final = folder / "mount"
        self.directory.mkdir(parents=True)
        self._log = folder / "log"
        self._log.touch()
        self._cluster = cluster
        self._options = ["--wait", str(WAIT_S), *options]
        self._prepare = prepare
        self._started = started
        self._environ = {**_with_own_cache(folder / "cache"), **(environ or {})}
        self._process: subprocess.Popen[bytes] | None = None
        self._keeper = subprocess.Popen(
            [*TIED, "unshare", "--mount", "sh", "-c", "echo ready; exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._keeper.stdout is not None
        if self._keeper.stdout.readline() != b"ready\n":
            self.close()
            message = "this machine refuses a new mount namespace"
            raise ConfigError(message, hint="start the container with --cap-add SYS_ADMIN")
        self.enter: Final = ("nsenter", f"--mount=/proc/{self._keeper.pid}/ns/mnt")
        """The beginning of a command that runs where the mount is visible."""
        self._from_outside = f"/proc/{self._keeper.pid}/root{self.directory}"

    def start(self) -> None:
        """Mount the directory, and wait until programs can use it.

        Raises:
            Unavailable: this did not succeed in time.
        """
        self._prepare()
        end_s, logged = time.monotonic() + START_S, self._log.stat().st_size
        command = [sys.executable, "-m", "nokv", "mount", self._cluster, str(self.directory)]
        while time.monotonic() < end_s:
            with self._log.open("ab") as log:
                self._process = subprocess.Popen(
                    [*self.enter, *TIED, *command, *self._options],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    env=self._environ,
                    start_new_session=True,
                )
            assert self._process.stdout is not None
            if self._process.stdout.readline():
                self._started(self._log.read_bytes()[logged:].decode(errors="replace"))
                return
            self._wait()  # The cluster or the store did not answer.
        message = f"the directory was not mounted within {START_S:g} s"
        raise Unavailable(message, hint=self._log.read_text(errors="replace")[-1000:])

    def signal(self, number: int) -> None:
        """Send a signal to both processes of the mount, if it still runs."""
        assert self._process is not None
        if self._process.poll() is None:
            os.killpg(self._process.pid, number)

    def kill(self) -> None:
        """Kill the whole mount, if it still runs. The serving process ends with its keeper."""
        assert self._process is not None
        self._process.kill()
        self._wait()

    def crash(self) -> str:
        """Kill the serving process, and return which one took over.

        Return an empty string if the cluster was away for so long that the mount ended.

        Raises:
            Unavailable: the mount ended earlier.
        """
        before, begun_s = self._server(), time.monotonic()
        os.kill(before, signal.SIGKILL)
        try:
            while (after := self._server()) == before:
                time.sleep(0.05)
        except Unavailable:
            waited_s = time.monotonic() - begun_s
            self.kill()
            self.start()
            if waited_s < WAIT_S:
                raise
            return ""
        return f"process {after} took over from {before}"

    def reload(self) -> str:
        """Reload the mount, and return which process took over; empty if the old one continues."""
        before = self._server()
        command = [sys.executable, "-m", "nokv", "mount", "--reload", str(self.directory)]
        with self._log.open("ab") as log:
            subprocess.run([*self.enter, *TIED, *command], stdout=log, stderr=log, check=False)
        after = self._server()
        return f"process {after} took over from {before}" if after != before else ""

    def restart_if_failed(self) -> None:
        """Mount the directory again if it has lost a batch, because all later calls would fail."""
        with self._log.open("ab") as log:
            sync = subprocess.Popen([*self.enter, "sync", self.directory], stderr=log)
        try:
            has_failed = sync.wait(START_S) != 0
        except subprocess.TimeoutExpired:  # Its clients hang too, which the run reports.
            return
        if has_failed:
            self.stop()
            self.start()

    def _server(self) -> int:
        """Return the id of the serving process. Raise Unavailable if the mount has ended."""
        try:
            return int(json.loads(os.getxattr(self._from_outside, mounts.STATS_XATTR))["process"])
        except OSError as error:
            message = f"no process serves the mount: {error.strerror}"
            raise Unavailable(message, hint=self._log.read_text(errors="replace")[-1000:]) from None

    def _wait(self, timeout_s: float | None = None) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        self._process.wait(timeout_s)
        self._process.stdout.close()

    def stop(self) -> None:
        """Unmount the directory as an operator does, at last also if programs use it."""
        assert self._process is not None
        for timeout_s in (BUSY_S, START_S):
            self.signal(signal.SIGTERM)
            try:
                self._wait(timeout_s)
            except subprocess.TimeoutExpired:
                continue
            return
        self.kill()

    def close(self) -> None:
        """End everything that runs here."""
        if self._process is not None:
            self.kill()
        self._keeper.communicate()
