"""Runs system calls that wait for a mount, which itself waits minutes for its cluster."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future

from nokv_csi.errors import Code, Refusal


async def in_thread[T](name: str, work: Callable[[], T], deadline_s: float) -> T:
    """Return the result of `work`. After the deadline, raise TimeoutError and leave it running.

    There is at most one thread with a name. Unlike in a pool, those that hang delay neither other
    volumes nor the end of the process.
    """
    if any(thread.name == name for thread in threading.enumerate()):
        raise Refusal(Code.ABORTED, f"an earlier {name} still waits for the mount")
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            try:
                value = work()
            finally:
                threading.current_thread().name = "ending"
        except OSError as error:
            result.set_exception(error)
        else:
            result.set_result(value)

    threading.Thread(target=run, name=name, daemon=True).start()
    return await asyncio.wait_for(asyncio.wrap_future(result), deadline_s)
