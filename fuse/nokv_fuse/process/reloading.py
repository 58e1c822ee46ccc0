"""Hands a mount to a new process. Until the keeper kills this one, it can continue by itself.

1. The successor starts, reads the ledger, connects and reports PREPARED. Requests continue.
2. This process stores what was written, stops reading requests, and finishes the running ones.
3. It writes a whole checkpoint, sends PAUSED, and blocks: so it does not use its sessions again.
4. The successor restores the tables and asks the keeper to take over.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from nokv.concurrency.tasks import shielded
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.handover import sessions
from nokv_fuse.handover.recording import Recorder
from nokv_fuse.kernel.device import Device
from nokv_fuse.kernel.protocol import RESENT, Header
from nokv_fuse.modes import Mount
from nokv_fuse.process.keeper_channel import KeeperChannel
from nokv_fuse.process.signals import Stopper

PREPARED: Final = b"\0"
PAUSED: Final = b"\0"

START_S: Final = 60.0
"""For steps 1 and 2, while requests continue."""
PAUSE_S: Final = 10.0
"""How long programs wait for the running requests and the last publishes."""
LOAD_S: Final = 5.0
"""How long this process blocks. Its sessions are not renewed meanwhile."""
POLL_S: Final = 0.005

OUTPUT_BYTES: Final = 2000

_LOG: Final = logging.getLogger("nokv.mount")


class RefusedError(Exception):
    """The reload has failed, so this process keeps serving."""


@dataclass
class Reloader:
    """Answers the requests for RELOAD_XATTR. The successor answers a successful one."""

    channel: KeeperChannel
    device: Device
    binding: Binding
    mount: Mount
    recorder: Recorder
    stopper: Stopper
    was_reloaded: bool
    """Whether this process has started with a reload."""
    _task: asyncio.Task[None] | None = None

    def ask(self, request: Header, size: int) -> None:
        """Begin a reload."""
        if request.uid not in {0, os.geteuid()}:
            self.device.reply(request.unique, b"", errno.EPERM)
        elif size < 2 * OUTPUT_BYTES:  # the program would ask again with a larger buffer
            self.device.reply(request.unique, b"", errno.EINVAL)
        elif request.unique >= RESENT:
            self._answer(request, "" if self.was_reloaded else "its process has crashed meanwhile")
        elif not self.device.agreed.resends:
            self._answer(request, "that needs Linux 6.9 or later")
        elif self._task is not None and not self._task.done():
            self._answer(request, "another reload is under way")
        else:
            self._task = asyncio.create_task(self._reload(request))

    def _answer(self, request: Header, reason: str) -> None:
        self.device.reply(request.unique, reason.encode(errors="replace")[: 2 * OUTPUT_BYTES])

    def cancel(self) -> None:
        """Call off a reload, because the mount has ended."""
        if self._task is not None:
            self._task.cancel()

    async def _reload(self, request: Header) -> None:
        try:
            peer, theirs = socket.socketpair()
            with peer:
                with theirs:
                    self.channel.send("reload", theirs.fileno())
                await self._hand_over(peer)
        except Exception as error:  # noqa: BLE001 - the command waits for an answer
            is_known = isinstance(error, RefusedError | OSError)
            _LOG.warning("the mount was not reloaded: %s", error, exc_info=not is_known)
            self._answer(request, str(error) or repr(error))

    async def _hand_over(self, peer: socket.socket) -> None:
        """Pause for the successor. Raise if it fails; otherwise the keeper kills this process."""
        try:
            await self._prepare(peer)
            self.device.pause()
            await self._become_quiet()
            self.device.finish_replies()
            self.recorder.checkpoint(is_whole=True)
            raise _failed(self._block(peer))
        finally:
            self.channel.send("cancel")
            self.binding.resume()
            self.device.resume()

    async def _prepare(self, peer: socket.socket) -> None:
        loop, output = asyncio.get_running_loop(), b""
        peer.setblocking(False)  # noqa: FBT003
        storing = None
        try:
            async with asyncio.timeout(START_S):
                while PREPARED not in output:
                    if not (more := await loop.sock_recv(peer, OUTPUT_BYTES)):
                        raise _failed(output)
                    output = output[-OUTPUT_BYTES:] + more
                storing = loop.create_task(self.mount.live.table.shared.finish())
                await shielded(storing)  # the end of a publish would lose its changes
        except TimeoutError:
            what = "what was written could not be stored" if storing else "the new program hung"
            message = f"{what} for {START_S:g} s"
            raise RefusedError(message) from None

    async def _become_quiet(self) -> None:
        end_s = time.monotonic() + PAUSE_S
        while self.stopper.is_stopping() or not self._settle():
            if self.stopper.is_stopping():
                raise RefusedError("it is being unmounted")
            if time.monotonic() > end_s:
                message = f"its requests and writes did not end within {PAUSE_S:g} s"
                raise RefusedError(message)
            was_notifying = self.device.is_notifying
            await asyncio.sleep(POLL_S)
            if was_notifying and self.device.is_notifying:
                self.device.read_some()

    def _settle(self) -> bool:
        """Start to finish requests, publishes and batches. Return whether all have finished."""
        shared, journal = self.mount.live.table.shared, self.mount.journal
        if not self.binding.suspend() or self.mount.live.table.reclaims.is_busy:
            return False
        if (cached := self.mount.live.locking.cached).files:
            cached.end_soon()
            return False
        if journal is not None and not journal.is_idle:
            journal.leave()
            return False
        for file in shared.dirty:
            file.start_publish()
        files = self.mount.live.table.files.values()
        if shared.tasks or any(one.contents.changes and not one.contents.unnamed for one in files):
            return False
        if shared.inline.is_moving:
            shared.inline.hurry()
            return False
        core, used = self.mount.live.requests.core, self.recorder.sessions.values()
        return not self.device.is_notifying and all(sessions.is_quiet(core, one) for one in used)

    def _block(self, peer: socket.socket) -> bytes:
        """Let the successor load. Return its output, once it has certainly ended."""
        output, end_s = b"", time.monotonic() + LOAD_S
        with suppress(ConnectionError):
            peer.send(PAUSED)
            while True:
                peer.settimeout(max(POLL_S, end_s - time.monotonic()))
                try:
                    if not (more := peer.recv(OUTPUT_BYTES)):
                        break
                    output = output[-OUTPUT_BYTES:] + more
                except TimeoutError:
                    self.channel.send("cancel")
                    output, end_s = b"it did not load the tables in time", end_s + LOAD_S
        return output


def _failed(output: bytes) -> RefusedError:
    """Return the error for a successor that has ended, with the end of its output."""
    lines = output.decode(errors="replace").strip().splitlines() or ["it ended without a message"]
    own = [line.removeprefix("nokv: ") for line in lines if line.startswith("nokv: ")]
    return RefusedError(f"the new program could not start: {(own or lines)[-1]}")
