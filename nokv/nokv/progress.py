"""Lets long work report its current step, without a callback in every function on the way."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

COUNT_STEP: Final = 1000

_listener: Final = ContextVar[Callable[[str], object]]("progress", default=lambda _: None)


@contextmanager
def listening(on_step: Callable[[str], object]) -> Iterator[None]:
    """Receive the reports of a block, also from its tasks and from `asyncio.to_thread`."""
    before = _listener.get()
    _listener.set(on_step)
    try:
        yield
    finally:
        _listener.set(before)


def report_step(text: str) -> None:
    """Report a few words."""
    _listener.get()(text)


def report_count(what: str, count: int) -> None:
    """Report every thousandth value of a count."""
    if not count % COUNT_STEP:
        report_step(f"{what}: {count:,}")
