"""Cuts the work for clients into short turns, so that Raft is served however much they send."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

TURN_S: Final = 0.01
"""After so much work of one kind, the process reads its sockets."""


class Turns:
    """Does work in the order of its arrival. The caller bounds how much of it waits.

    While `may_run` is false, the work waits for a call of `resume`.
    """

    def __init__(
        self, now_s: Callable[[], float], may_run: Callable[[], bool] = lambda: True
    ) -> None:
        self._now_s = now_s
        self._may_run = may_run
        self._waiting: Final[OrderedDict[object, Callable[[], None]]] = OrderedDict()
        self._spent_s = 0.0
        self._is_due = False

    def add(self, key: object, work: Callable[[], None]) -> None:
        """Do work now or in a later turn. It replaces waiting work with the same key."""
        self._waiting[key] = work
        self.resume()

    def forget(self, key: object) -> None:
        """Drop waiting work."""
        self._waiting.pop(key, None)

    def forget_oldest(self, has_ended: Callable[[Any], bool]) -> None:
        """Drop waiting work, up to the first whose key has not ended."""
        while self._waiting and has_ended(next(iter(self._waiting))):
            self._waiting.popitem(last=False)

    def resume(self) -> None:
        """Do as much waiting work as this turn allows."""
        try:
            while self._waiting and self._spent_s < TURN_S and self._may_run():
                begun_s = self._now_s()
                self._waiting.popitem(last=False)[1]()
                self._spent_s += self._now_s() - begun_s
        finally:
            if self._waiting and not self._is_due and self._may_run():
                self._is_due = True
                asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        self._spent_s, self._is_due = 0.0, False
        self.resume()
