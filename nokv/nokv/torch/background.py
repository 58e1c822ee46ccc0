"""A save in another thread. If it fails and nobody notices, the process exits with 1."""

from __future__ import annotations

import ctypes
import functools
import logging
import multiprocessing
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Final

log = logging.getLogger("nokv.torch")

_unseen: Final[set[Background]] = set()
"""The saves that are running, or whose errors nobody has taken."""


class Background(Future[str]):
    """Starts the save of `path`, and has its outcome."""

    def __init__(self, path: str, save: Callable[[], str]) -> None:
        super().__init__()
        self.path = path
        self.has_raised = False
        self.set_running_or_notify_cancel()
        _watch_exit()
        _unseen.add(self)
        threading.Thread(target=self._run, args=[save], name="nokv-save").start()

    def _run(self, save: Callable[[], str]) -> None:
        try:
            path = save()
        except BaseException as error:  # noqa: BLE001 - the future has it
            log.error("the save of %s failed: %s", self.path, error)  # the job may never wait
            self.set_exception(error)
        else:
            _unseen.discard(self)
            self.set_result(path)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the save, and return its error."""
        found = super().exception(timeout)
        _unseen.discard(self)
        return found

    def result(self, timeout: float | None = None) -> str:
        """Wait for the save, and return its path or raise its error."""
        self.has_raised = self.exception(timeout) is not None
        return super().result()


@functools.cache
def _watch_exit() -> None:
    """Unlike `atexit`, this runs before the thread pools end, and in `multiprocessing` too."""
    threading._register_atexit(_finish_all)  # type: ignore[attr-defined]  # noqa: SLF001
    os.register_at_fork(after_in_child=_unseen.clear)


def _finish_all() -> None:
    wait(list(_unseen))
    if paths := sorted(one.path for one in list(_unseen)):
        log.error("exiting with 1, because the save of %s failed", ", ".join(paths))
        if multiprocessing.parent_process() is not None:
            raise SystemExit(1)
        # Python ignores that exception here, and `os._exit` would lose the job's unflushed files.
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(1), None)
