"""Lets a run use a place in a user's bucket or cluster, and removes that place in any case."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from nokv.client.cluster.node_routing import parse_cluster
from nokv.errors import ConfigError, NokvError
from nokv.settings.default_cluster import is_locked
from nokv_campaign import users_bucket, users_cluster
from nokv_campaign.runs import Options, Run, all_runs


@contextmanager
def borrowed(run: Run) -> Iterator[None]:
    """Create the run's prefix or workspace, if it needs one, and remove it after the block.

    Raises:
        NokvError: the bucket or cluster cannot be used.
    """
    options = run.options
    if not (options.store or options.cluster):
        yield
        return
    try:
        asyncio.run((users_cluster if options.cluster else users_bucket).create(run))
        print(f"working in {run.created}", flush=True)
        _remove_leftovers(run)
        yield
    finally:
        _remove(run)


def _remove_leftovers(run: Run) -> None:
    """Remove what killed runs have left in the same bucket or cluster."""
    for other in all_runs(run.path.parent):
        with suppress(ConfigError):  # Its folder is damaged.
            is_over = not is_locked(other.path / "running")
            if is_over and _places(other.options) & _places(run.options):
                _remove(other)


def _places(options: Options) -> set[str | tuple[str, str]]:
    """Return the nodes of a run's cluster, or its prefix and server."""
    if options.cluster:
        return {*parse_cluster(options.cluster)}
    return {(options.store.rstrip("/"), options.endpoint.rstrip("/"))}


def _remove(run: Run) -> None:
    """Remove the prefix or workspace of a run, or else print that it remains."""
    if not run.created:
        return
    try:
        asyncio.run((users_cluster if run.options.cluster else users_bucket).remove(run))
        run.has_removed()
    except NokvError as error:
        print(f"nokv-campaign: {error}", file=sys.stderr)
    finally:
        if run.created:
            remedy = "the next run there tries again, if it has the same --dir"
            print(f"nokv-campaign: {run.created} was not removed; {remedy}", file=sys.stderr)
