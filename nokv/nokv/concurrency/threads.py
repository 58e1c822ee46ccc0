"""A thread pool that still works while the program ends."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec, TypeVar

from nokv.errors import Remedy, Unavailable

P = ParamSpec("P")
T = TypeVar("T")


class Threads(ThreadPoolExecutor):
    """Runs calls in the caller's thread once the main thread has returned.

    Python stops all pools then, although other threads and `atexit` may still save files.
    """

    _is_closed = False
    """Whether its owner has stopped it. The base class raises the same at the program's end."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002
        """Stop the threads, and refuse further calls."""
        self._is_closed = True
        super().shutdown(wait, cancel_futures=cancel_futures)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Return the future of a call."""
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError as error:
            if self._is_closed:
                raise Unavailable("the client is closed", hint=Remedy.CONNECT_AGAIN) from None
            if "shutdown" not in str(error):
                raise
        done: Future[T] = Future()
        try:
            done.set_result(fn(*args, **kwargs))
        except Exception as error:  # noqa: BLE001 - the future has it, as from a thread
            done.set_exception(error)
        return done
