"""The options and the output that all commands share which restore or verify a backup."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from nokv.cli import output
from nokv.cli.arguments import add_flag
from nokv.errors import UsageError
from nokv.types.streams import COMPLETE, NEWEST

if TYPE_CHECKING:
    from nokv.admin.missing_objects import Missing
    from nokv.admin.restore import Choices
    from nokv.backup.continuous.replay import Reached

_FORMS: Final = "'2027-01-04 14:05', '14:05 UTC', 10m for ten minutes ago, or complete"


def add_until(parser: argparse.ArgumentParser) -> None:
    """Add the option that chooses a moment of the continuous backup."""
    parser.add_argument(
        "--until", type=_moment, default=NEWEST, metavar="TIME",
        help=f"use this time of bucket:latest: {_FORMS} for the newest one that has all its"
        " objects. A time without a zone is local",
    )  # fmt: skip


def _moment(text: str) -> int:
    from nokv.times import moment_ns

    if text.strip().lower() == "complete":
        return COMPLETE
    found = moment_ns(text, time.time_ns())
    if found is None or found < 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time: write {_FORMS}")
    return found


def add_restore_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of a restore, except for the store and `--kms-key`."""
    add_until(parser)
    text = "if bucket:latest has a damaged segment, restore the state before it"
    add_flag(parser, "--accept-damage", text)
    add_flag(parser, "--no-kms-key", "restore without the backup's KMS key, so the bucket decides")


def choices_of(options: argparse.Namespace) -> Choices:
    """Return the options of `add_restore_options` and `add_kms_key`."""
    from nokv.admin.restore import Choices

    if options.kms_key and options.no_kms_key:
        raise UsageError("give either --kms-key or --no-kms-key")
    key = "" if options.no_kms_key else options.kms_key or None
    return Choices(key, options.accept_damage, options.until)


def print_replayed(
    reached: Iterable[Reached], missing: Iterable[Missing], volume: str, until_ns: int
) -> None:
    """Print until when each shard has its history, and the files that lack objects."""
    from nokv.times import moment_text

    if until_ns != NEWEST:
        print(f"all shards stop at {moment_text(until_ns)}")
    for one in reached:
        print(one)
    for lacking in missing:
        print(f"missing: inode {lacking.inode}, chunk {lacking.chunk}: {lacking.name(volume)}")
        for path in lacking.paths:
            print(f"  needed by {output.shown(path)}")
