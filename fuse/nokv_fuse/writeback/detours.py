"""Why memory cannot answer a request. Nothing has been changed when one of these is raised."""

from __future__ import annotations

from collections.abc import Awaitable, Callable


class Detour(Exception):
    """The base of the others."""


class Outside(Detour):
    """The journal has nothing that the request needs, so the ordinary code answers it."""


class Hard(Detour):
    """Only the cluster can decide. The ordinary code asks it, after the journal was committed."""


class Later(Detour):
    """The request can be tried again after `work`, which may raise Hard."""

    def __init__(self, work: Callable[[], Awaitable[object]]) -> None:
        self.work = work
