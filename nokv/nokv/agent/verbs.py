"""`Verbs`: every verb as a method. MCP and the command line take their list from this class."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final, Self, TypeVar, overload

from nokv.agent import arguments, cite, edits, grep, log_lineage, private_copies, reading
from nokv.agent.arguments import Arguments
from nokv.agent.context import Context
from nokv.agent.index import points
from nokv.agent.index import verbs as index
from nokv.client import AsyncClient
from nokv.client.inner import Client, run_with
from nokv.errors import InvalidArgument

A = TypeVar("A", bound=Arguments)


class Verb[**P, T]:
    """A verb: the class of its arguments, and the function that does it.

    As an attribute of `Verbs` it is a method that takes the fields of that class. With `is_tool`,
    MCP offers it; each tool costs tokens in every conversation.
    """

    def __init__(
        self,
        takes: Callable[P, A],
        run: Callable[[Context, A], Coroutine[Any, Any, T]],
        *,
        writes: bool = False,
        needs_write: bool = False,
        is_tool: bool = True,
    ) -> None:
        self.takes: Final[Any] = takes
        self.run: Final[Any] = run
        self.writes: Final = writes
        self.needs_write: Final = writes or needs_write
        """Whether MCP offers it only with `--write`."""
        self.is_tool: Final = is_tool

    @overload
    def __get__(self, verbs: None, owner: object) -> Self: ...
    @overload
    def __get__(
        self, verbs: Verbs[AsyncClient], owner: object
    ) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, verbs: Verbs[Client], owner: object) -> Callable[P, T]: ...
    def __get__(self, verbs: Verbs[Any] | None, owner: object) -> Any:
        """Return the method."""
        if verbs is None:
            return self

        def call(*args: P.args, **kwargs: P.kwargs) -> object:
            wanted = arguments.again(self.takes(*args, **kwargs))
            return verbs.perform(self, wanted)

        return call


class Verbs[C: (AsyncClient, Client)]:
    """The operations that agents can use on a namespace.

    With a synchronous client, the methods return their answer without `await`.

    Args:
        fs: a connected client.
        at: the name of a snapshot to read, or a time such as `@14:05`; None: the present.
    """

    ls = Verb(arguments.Ls, reading.ls)
    stat = Verb(arguments.Stat, reading.stat)
    read = Verb(arguments.Read, reading.read)
    grep = Verb(arguments.Grep, grep.grep)
    find = Verb(arguments.Find, index.find)
    aggregate = Verb(arguments.Aggregate, index.aggregate)
    catalog = Verb(arguments.Catalog, index.catalog)
    series = Verb(arguments.Series, points.series, is_tool=False)
    log = Verb(arguments.Log, log_lineage.log)
    lineage = Verb(arguments.Lineage, log_lineage.lineage)
    resolve = Verb(arguments.Resolve, reading.resolve, is_tool=False)
    write = Verb(arguments.Write, edits.write, writes=True)
    edit = Verb(arguments.Edit, edits.edit, writes=True)
    move = Verb(arguments.Move, edits.move, writes=True)
    remove = Verb(arguments.Remove, edits.remove, writes=True)
    diff = Verb(arguments.Diff, edits.diff, needs_write=True)
    undo = Verb(arguments.Undo, private_copies.undo, writes=True)
    cite = Verb(arguments.Cite, cite.cite, writes=True)
    start = Verb(arguments.Start, private_copies.start, writes=True)
    changes = Verb(arguments.Changes, private_copies.changes, needs_write=True)
    merge = Verb(arguments.Merge, private_copies.merge, writes=True)
    discard = Verb(arguments.Discard, private_copies.discard, writes=True)

    def __init__(self, fs: C, *, at: str | None = None) -> None:
        if not isinstance(fs, AsyncClient | Client):
            message = f"Verbs needs a connected client, got {type(fs).__name__}"
            raise InvalidArgument(message, hint="to read a snapshot: Verbs(fs, at=NAME)")
        self.fs: C = fs
        self._at = at and fs.at(at).name  # `@20m` must not move

    def perform(self, verb: Verb[Any, Any], wanted: Arguments) -> Any:  # noqa: ANN401
        """Run a verb with checked arguments. Return its answer, or a coroutine for it."""

        async def work(client: AsyncClient) -> object:
            if self._at is not None or isinstance(wanted, private_copies.ABOUT_COPIES):
                return await verb.run(await Context.of(client, self._at), wanted)
            async with private_copies.reaching(client, wanted) as there:
                return await verb.run(await Context.of(there, None), wanted)

        return run_with(self.fs, work) if isinstance(self.fs, Client) else work(self.fs)


TOOLS: Final[dict[str, Verb[Any, Any]]] = {
    name: verb for name, verb in vars(Verbs).items() if isinstance(verb, Verb) and verb.is_tool
}
"""The verbs that MCP offers, in their order in the class."""
