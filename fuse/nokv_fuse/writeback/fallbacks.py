"""Why the overlay cannot answer a request. Nothing has changed when one of these is raised."""

from __future__ import annotations

from collections.abc import Awaitable, Callable


class Fallback(Exception):
    """The overlay cannot answer, or not yet."""


class NotDelegated(Fallback):
    """The request does not depend on the overlay, so the live filesystem answers it."""


class NeedsCluster(Fallback):
    """Only the cluster can decide. The journal is committed, then the live filesystem answers."""


class MustWait(Fallback):
    """The request can be tried again after `work`, which may raise NeedsCluster."""

    def __init__(self, work: Callable[[], Awaitable[object]]) -> None:
        self.work = work
