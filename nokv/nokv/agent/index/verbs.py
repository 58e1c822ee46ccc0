"""The verbs `find`, `aggregate` and `catalog`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from nokv.agent import arguments
from nokv.agent.answers import Table
from nokv.agent.context import Context
from nokv.agent.index import queries
from nokv.agent.index.folder import database, delete_unused, load_rules
from nokv.agent.index.index import Index, Tree
from nokv.client import SnapshotView
from nokv.client.inner import components, encode_name


async def find(context: Context, wanted: arguments.Find) -> Table:
    """Return the files or directories that fulfil a condition."""
    path = context.path(wanted.path)
    return await _table(
        context,
        path,
        partial(
            queries.find,
            path=path,
            where=wanted.where,
            rows=wanted.rows,
            sort=wanted.sort,
            show=wanted.show,
            limit=wanted.limit,
        ),
    )


async def aggregate(context: Context, wanted: arguments.Aggregate) -> Table:
    """Return counts and other measures, by groups."""
    path = context.path(wanted.path)
    return await _table(
        context,
        path,
        partial(
            queries.aggregate,
            path=path,
            measures=wanted.measures,
            by=wanted.by,
            where=wanted.where,
            rows=wanted.rows or None,
            limit=wanted.limit,
        ),
    )


async def catalog(context: Context, wanted: arguments.Catalog) -> Table:
    """Return the fields below a directory."""
    path = context.path(wanted.path)
    question = partial(queries.catalog, path=path, rows=wanted.rows, limit=wanted.limit)
    return await _table(context, path, question)


async def _table(context: Context, path: str, question: Callable[[Tree], Table]) -> Table:
    """Answer a question, with a note on the placed directories that a snapshot leaves out."""
    table = await ask(context, path, question)
    if isinstance(context.fs, SnapshotView):
        placed = await context.client.core.shards.below(encode_name(path))
        if placed:
            text = f"not in the snapshot: {len(placed)} directories on other shards"
            return replace(table, note="; ".join(filter(None, (table.note, text))))
    return table


async def ask[T](context: Context, path: str, question: Callable[[Tree], T]) -> T:
    """Answer a question about a directory from its index."""
    return await index_of(context, path).ask(lambda tree: queries.explaining(tree, path, question))


def index_of(context: Context, path: str) -> Index:
    """Return the index of a directory."""
    core = context.client.core
    where = database(core, components(path))
    if not where.exists():
        delete_unused()
    return Index(core, context.fs, path, where, load_rules())
