"""The errors of the driver, with the status codes that the specification gives them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from typing import Final

from nokv import errors


class Code(StrEnum):
    """The status codes of gRPC that the driver uses. The mounter does not import gRPC."""

    ABORTED = auto()
    ALREADY_EXISTS = auto()
    DEADLINE_EXCEEDED = auto()
    FAILED_PRECONDITION = auto()
    INTERNAL = auto()
    INVALID_ARGUMENT = auto()
    NOT_FOUND = auto()
    OUT_OF_RANGE = auto()
    RESOURCE_EXHAUSTED = auto()
    UNAVAILABLE = auto()


class Refusal(Exception):
    """A call has failed. Kubernetes shows the message in an event."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code


CODES: Final[dict[Code, tuple[type[OSError], ...]]] = {
    Code.NOT_FOUND: (errors.NotFound, errors.SnapshotGone),
    Code.ABORTED: (errors.PredicateFailed, errors.AlreadyExists),
    Code.RESOURCE_EXHAUSTED: (errors.ResultTooLarge, errors.QuotaExceeded, errors.NoSpace),
    Code.DEADLINE_EXCEEDED: (TimeoutError,),
    Code.UNAVAILABLE: (
        *(errors.Unavailable, errors.Overloaded, errors.NotReady),
        *(errors.SessionExpired, errors.OutcomeUnknown),
    ),
}


@contextmanager
def refusing() -> Iterator[None]:
    """Turn the errors of cluster and kernel into a `Refusal`."""
    try:
        yield
    except OSError as error:
        code = next((one for one in CODES if isinstance(error, CODES[one])), Code.INTERNAL)
        raise Refusal(code, str(error) or "no answer in time") from error


def invalid(message: str) -> Refusal:
    """Return the error for a wrong argument."""
    return Refusal(Code.INVALID_ARGUMENT, message)


class Busy:
    """The volumes or snapshots for which a call is running."""

    def __init__(self) -> None:
        self._names: set[str] = set()

    @contextmanager
    def __call__(self, name: str) -> Iterator[None]:
        """Refuse other calls for this name during the block."""
        if name in self._names:
            raise Refusal(Code.ABORTED, f"an earlier call for {name} is still running")
        self._names.add(name)
        try:
            yield
        finally:
            self._names.remove(name)
