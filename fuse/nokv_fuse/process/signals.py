"""Unmounts after SIGTERM, SIGINT and SIGHUP, and commits unsent changes before Ctrl-Z."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from nokv._signals import heeded
from nokv.host.mounts import find_mount, unmount
from nokv_fuse.kernel.device import Device
from nokv_fuse.modes import Mount
from nokv_fuse.process import keeper
from nokv_fuse.process.keeper_channel import KeeperChannel
from nokv_fuse.writeback.commit_journal import Journal

if TYPE_CHECKING:
    from nokv_fuse.bindings.pyfuse import Pyfuse

BUSY_POLL_S: Final = 0.2
"""How often a mount in use is tried again. The kernel does not report its last use."""

STOP_S: Final = 10.0
"""How long Ctrl-Z waits for the commit of unsent changes."""

GIVE_UP_S: Final = 20
"""After the second signal, the process ends if it has stored nothing for so long. It does not end
at once, because systemd also sends that signal at a healthy shutdown."""

REPORT_S: Final = 3
"""After any signal, the log names what has waited for so long."""


_LOG: Final = logging.getLogger("nokv.mount")


class Stopper:
    """Unmounts after the first signal, once no program uses the mount; at the second one at once.

    Terminals and systemd send each signal to the keeper too, so the two counts are not added.
    """

    def __init__(
        self,
        directory: str,
        device: str,
        connection: Device | Pyfuse | None,
        channel: KeeperChannel | None,
    ) -> None:
        self.connection = connection
        """None until a successor has taken over."""
        self.mount: Mount | None = None
        """None until it serves."""
        self._directory = directory
        self._device = device
        self._channel = channel
        self._signals = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._watching: asyncio.Task[None] | None = None
        for number in heeded(*keeper.STOPS):
            asyncio.get_running_loop().add_signal_handler(number, self._signalled)
        if channel is not None:
            channel.listen(on_stop=self._stop)

    def is_stopping(self) -> bool:
        """Return whether a signal has arrived."""
        return bool(self._tasks)

    def _signalled(self) -> None:
        self._signals += 1
        self._stop()

    @property
    def _count(self) -> int:
        return max(self._signals, self._channel.stops if self._channel is not None else 0)

    def _stop(self) -> None:
        count = self._count
        if count <= len(self._tasks):
            return
        self._watching = self._watching or asyncio.create_task(self._watch())
        mounted = find_mount(self._directory)
        if mounted is None or mounted.device != self._device:
            if self.connection is None:
                os._exit(keeper.GIVEN_UP)
            self.connection.stop()  # the mount is left in other mount namespaces only
        else:
            self._tasks.append(asyncio.create_task(_unmount(self._directory, force=count > 1)))

    async def _watch(self) -> None:
        """Report a mount that cannot store its changes, and end it after the second signal."""
        before, idle_s = None, 0
        while True:
            await asyncio.sleep(1)  # It counts turns, so a pause of this process does not count.
            if (mount := self.mount) is None:
                continue
            now = self._count > 1, mount.progress
            before, idle_s = now, idle_s + 1 if now == before else 0
            if idle_s == REPORT_S and (paths := mount.unstored()):
                _LOG.warning("waiting to store the changes of %s", _some(paths))
            if idle_s >= GIVE_UP_S and self._count > 1:
                _give_up(mount)


def _some(paths: list[str]) -> str:
    return paths[0] if len(paths) == 1 else f"{paths[0]} and {len(paths) - 1} more"


def _give_up(mount: Mount) -> NoReturn:
    paths = mount.unstored()
    for path in paths:
        _LOG.error("changes of %s may be lost: nothing was stored for %d s", path, GIVE_UP_S)
    os._exit(1 if paths or mount.has_lost_changes else 0)


def commit_before_stop(journal: Journal) -> None:
    """Return the delegation before Ctrl-Z stops this process, whose session may then end."""
    loop = asyncio.get_running_loop()
    tasks: set[asyncio.Task[None]] = set()

    async def stop() -> None:
        with suppress(OSError):  # includes the timeout
            async with asyncio.timeout(STOP_S):
                await journal.give_back()
        loop.remove_signal_handler(signal.SIGTSTP)
        signal.raise_signal(signal.SIGTSTP)  # returns after SIGCONT
        loop.add_signal_handler(signal.SIGTSTP, begin)
        tasks.clear()

    def begin() -> None:
        if not tasks:
            tasks.add(loop.create_task(stop()))

    if signal.getsignal(signal.SIGTSTP) == signal.SIG_DFL:
        loop.add_signal_handler(signal.SIGTSTP, begin)


async def _unmount(directory: str, *, force: bool) -> None:
    reported = False
    while True:
        try:
            await asyncio.to_thread(unmount, directory, force=force)
        except OSError as error:
            if error.errno != errno.EBUSY:  # it was unmounted meanwhile
                return
        else:
            return
        if not reported:
            _LOG.warning("%s is in use: waiting for its programs or a second signal", directory)
            reported = True
        await asyncio.sleep(BUSY_POLL_S)
