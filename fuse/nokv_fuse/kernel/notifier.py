"""Makes the kernel drop the pages of files that other machines have changed."""

from __future__ import annotations

import asyncio
import os
import queue
import select
import signal
import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress

from nokv.host.mounts import abort, pidfd_open
from nokv.host.parent_death import set_parent_death_signal


class Notifier[K: Hashable]:
    """Sends notifications from a thread of its own, because the kernel may take them late.

    It takes a notification after the running READs of the inode, or the running requests in the
    directory, have their replies. The event loop would wait for its own replies, so no request may
    wait for this thread either.
    """

    def __init__(self, drop: Callable[[K], object]) -> None:
        self._drop = drop
        """Sends the notification for an inode or a name."""
        self._nodes: queue.SimpleQueue[K | None] = queue.SimpleQueue()
        self._queued: dict[K, asyncio.Future[None]] = {}
        """Each inode or name is queued once, so the queue has a limit."""
        self._last: asyncio.Future[None] | None = None
        threading.Thread(target=self._run, name="notifier", daemon=True).start()

    def invalidate(self, node: K) -> asyncio.Future[None]:
        """Make the kernel drop what it knows. The result is done when it has.

        Before it drops pages, it sends what was written through mappings.
        """
        dropped = self._queued.get(node)
        if dropped is None:
            dropped = self._queued[node] = asyncio.get_running_loop().create_future()
            self._nodes.put(node)
            self._last = dropped
        return dropped

    @property
    def is_busy(self) -> bool:
        """Whether the kernel has yet to take a notification."""
        return bool(self._queued) or (self._last is not None and not self._last.done())

    def close(self) -> None:
        """End the thread after its present notification."""
        self._nodes.put(None)

    def _run(self) -> None:
        while (node := self._nodes.get()) is not None:
            dropped = self._queued.pop(node)
            with suppress(OSError):  # the kernel has forgotten the inode, or the mount
                self._drop(node)
            with suppress(RuntimeError):  # the event loop has ended
                dropped.get_loop().call_soon_threadsafe(_finish, dropped)


def _finish(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


@contextmanager
def aborted_if_killed(directory: str) -> Iterator[None]:
    """Abort the mount at `directory` if this process is killed during the block.

    The kernel aborts a mount when its process has closed /dev/fuse, after the end of its last
    thread. But the notifier's thread may wait for the reply to a READ, which nobody sends any more.
    Then neither the process nor the program that reads could ever end, not even by SIGKILL. So a
    second process waits for the end of the first thread.
    """
    parent = os.getpid()
    ended = pidfd_open(parent)
    watcher = os.fork()
    if not watcher:
        try:
            _abort_after(parent, ended, directory)
        finally:
            os._exit(0)
    os.close(ended)
    try:
        yield
    finally:
        os.kill(watcher, signal.SIGKILL)
        os.waitpid(watcher, 0)


def _abort_after(parent: int, ended: int, directory: str) -> None:
    """Wait until the thread that started this process has ended, then abort the mount.

    `ended` is the pidfd of the parent. If all of its threads have ended, the kernel has aborted the
    mount, and the directory may have a new one.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.closerange(0, ended)
    os.closerange(ended + 1, os.sysconf("SC_OPEN_MAX"))
    set_parent_death_signal(signal.SIGUSR1)
    if os.getppid() == parent:
        signal.sigwait({signal.SIGUSR1})
    mounted = os.open(directory, os.O_PATH)
    if not select.select([ended], [], [], 0)[0]:
        abort(mounted)
