"""Lets a process end together with the process that started it, even after `kill -9`.

The parent keeps the write end of a pipe, and the child reads from the other end. When the parent
ends, the child reads the end of file. Unlike PR_SET_PDEATHSIG, this does not depend on the thread
that started the child, and it works on every POSIX system.
"""

from __future__ import annotations

import os
import signal
import threading
import time

GRACE_S = 10.0
"""Time between SIGTERM and SIGKILL."""


def follow(read_fd: int) -> None:
    """Stop this process when the other end of the pipe is closed: SIGTERM, later SIGKILL."""
    os.set_inheritable(read_fd, False)  # noqa: FBT003 - its only parameter
    thread = threading.Thread(target=_wait, args=(read_fd,), name="nokv-lifeline", daemon=True)
    # The new thread inherits the signal mask. Block all signals, so that it never receives any.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _wait(read_fd: int) -> None:
    while os.read(read_fd, 64):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(GRACE_S)
    os.kill(os.getpid(), signal.SIGKILL)
