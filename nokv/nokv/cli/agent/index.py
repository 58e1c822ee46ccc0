"""`nokv index`: show and build the index of a directory, and set how files are read."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_at, add_flag, set_command
from nokv.cli.connection import with_client
from nokv.cli.paths import READ, add_path

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient


def add_index(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv index`."""
    add_path(parser, "path", READ.but(matches=False), "the directory (default: the root)", "?")
    add_flag(parser, "--wait", "bring the index up to date, however long it takes")
    parser.add_argument(
        "--rule", action="append", default=[], metavar="PATTERN=FORMAT",
        help="read files whose names match as json, long-json, yaml, toml, jsonl, csv, safetensors,"
        " parquet or tensorboard, or not at all (none); without FORMAT, delete the rule",
    )  # fmt: skip
    add_flag(parser, "--json", "print one JSON object")
    add_at(parser, times=False)
    set_command(parser, with_client(_index, only_reads=True))


async def _index(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.agent.context import Context
    from nokv.agent.index.folder import load_rules, save_rules
    from nokv.agent.index.index import in_thread
    from nokv.agent.index.store import read_progress
    from nokv.agent.index.verbs import index_of

    rules = dict(load_rules())
    for rule in options.rule:
        pattern, _, name = rule.partition("=")
        rules.pop(pattern, None)
        if name:
            rules = {pattern: name} | rules
    if options.rule:
        save_rules(list(rules.items()))
    context = await Context.of(fs, options.at or None)
    index = index_of(context, context.path(options.path or ""))
    if options.wait:
        with output.status():
            await index.build()
    found = await in_thread(read_progress, index.path)
    size_bytes = index.path.stat().st_size if index.path.exists() else 0
    if options.json:
        fields = {"database": str(index.path), "rules": rules, "size_bytes": size_bytes}
        output.line({**fields, **found._asdict()})
        return 0
    for pattern, name in rules.items():
        print(f"rule       {output.shown(pattern)} = {name}")
    print(f"database   {index.path}")
    if not size_bytes:
        print("not built yet: the first question does it, or --wait")
        return 0
    if not any(found):
        print("empty or damaged: the next question repairs it, or --wait")
        return 0
    print(f"size       {output.size(size_bytes)}")
    print(f"names      {found.names}")
    print(f"left       {found.directories_left} directories, {found.files_left} files")
    return 0
