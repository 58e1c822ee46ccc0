"""Why memory cannot answer a request. Nothing has been changed when one of these is raised."""

from __future__ import annotations

from collections.abc import Awaitable, Callable


class Fallback(Exception):
    """The base of the others."""


class NotDelegated(Fallback):
    """The journal has nothing that the request needs, so the ordinary code answers it."""


class NeedsCluster(Fallback):
    """Only the cluster can decide. The ordinary code asks it, after the journal was committed."""


class MustWait(Fallback):
    """The request can be tried again after `work`, which may raise NeedsCluster."""

    def __init__(self, work: Callable[[], Awaitable[object]]) -> None:
        self.work = work
