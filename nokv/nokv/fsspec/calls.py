"""Runs the methods of the filesystem in its client's event loop, from any thread or other loop."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

from fsspec.exceptions import FSTimeoutError

from nokv.client import SnapshotView
from nokv.errors import SnapshotGone

if TYPE_CHECKING:
    from nokv.client.inner import Connection


class Hosted(Protocol):
    """The parts of `NokvFileSystem` that its calls need."""

    at: str | None

    @property
    def owner(self) -> Connection: ...  # noqa: D102
    def readers_of(self, paths: Any) -> Iterable[object]: ...  # noqa: D102
    def following_name(self, paths: Any) -> AbstractContextManager[None]: ...  # noqa: D102


class _Call:
    """The tasks that work for one blocking call. fsspec starts one for each file of a `put`."""

    def __init__(self) -> None:
        self.tasks: list[asyncio.Task[Any]] = []
        self.is_over = False

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Count the present task in. Raise CancelledError if the call is over."""
        task = asyncio.current_task()
        assert task is not None
        self.tasks.append(task)
        try:
            if self.is_over:
                raise asyncio.CancelledError
            yield
        finally:
            self.tasks.remove(task)

    async def cancel(self) -> None:
        """Cancel the tasks, and wait until they have ended."""
        tasks = set(self.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


_PATHS: Final = frozenset({"path", "path1", "rpath"})
"""The names of a first parameter with paths in the namespace."""

_CALL: Final = ContextVar[_Call | None]("call", default=None)

_IS_INNER: Final = ContextVar("is_inner", default=False)
"""Whether a method was called by another one."""


async def check_names(fs: Hosted, paths: object) -> None:
    """Raise SnapshotGone if the snapshot of a path is not the one that a filesystem has read.

    Reads would not fail as long as a clone or a rolled-back directory keeps its state.
    """
    for known in fs.readers_of(paths):
        if isinstance(known, SnapshotView) and not known.name.startswith("@"):
            now = fs.owner.client().at(known.name)
            if (await known.info()).version != (await now.info()).version:
                message = f"snapshot {known.name!r} was deleted and created again"
                raise SnapshotGone(message)


def blocking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return the blocking form of a coroutine method.

    After Ctrl-C or `timeout`, no part of the call continues. With fsspec's `sync_wrapper` it would,
    even beyond the end of its transaction.
    """

    @functools.wraps(method)
    def run(fs: Hosted, *args: object, timeout: float | None = None, **kwargs: object) -> object:
        call = _Call()

        async def work() -> object:
            _CALL.set(call)
            try:
                with call.joined():
                    async with asyncio.timeout(timeout or None) as limit:
                        return await method(fs, *args, **kwargs)
            except TimeoutError:
                if limit.expired():
                    raise FSTimeoutError(f"the call took more than {timeout} s") from None
                raise

        fs.owner.client()
        try:
            return fs.owner.run(work())
        finally:
            call.is_over = True
            if call.tasks:
                fs.owner.clean_up(call.cancel())

    return run


def refuse_sdk_options(fs: Hosted, options: Mapping[str, object]) -> None:
    """Raise TypeError for options of the SDK's methods. Other unknown ones are usual in fsspec."""
    if options.get("at") not in {None, fs.at}:
        raise TypeError("`at` is an option of the filesystem: fsspec.filesystem('nokv', at=...)")
    for name in ("trash", "if_absent", "if_generation"):
        if options.get(name):
            raise TypeError(f"fsspec has no option {name!r}; the SDK has: nokv.connect_sync()")


def hosted[C: type](cls: C) -> C:
    """Class decorator: run the coroutine methods in the client's event loop, from any other."""

    def wrapped(method: Callable[..., Any]) -> Callable[..., Any]:
        first = list(inspect.signature(method).parameters)[1]

        @functools.wraps(method)
        async def run(self: Hosted, *args: object, **kwargs: object) -> object:
            refuse_sdk_options(self, kwargs)
            call = _CALL.get()
            paths = (args[0] if args else kwargs.get(first, ())) if first in _PATHS else ()
            with self.following_name(paths), call.joined() if call else nullcontext():
                return await self.owner.host(lambda: checked(self, paths, *args, **kwargs))

        async def checked(
            self: Hosted, paths: object, /, *args: object, **kwargs: object
        ) -> object:
            if not _IS_INNER.get():
                await check_names(self, paths)
            token = _IS_INNER.set(True)
            try:
                return await method(self, *args, **kwargs)
            finally:
                _IS_INNER.reset(token)

        return run

    for name, method in list(vars(cls).items()):
        if inspect.iscoroutinefunction(method):
            setattr(cls, name, wrapped(method))
    return cls
