"""`nokv fsck`: check the metadata and the objects of a volume."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from nokv.cli import output
from nokv.cli.admin.gc import shard_label
from nokv.cli.arguments import add_flag
from nokv.cli.connection import own_cluster, set_for_operators
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.admin.fsck import Report
    from nokv.client.fs import AsyncClient


EXIT_REPAIRED: Final = 3
"""Exit code of `nokv fsck --repair` if all damage was repaired."""

EXIT_DAMAGED: Final = 4
"""Exit code of `nokv fsck` if damage remains."""


def add_fsck(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv fsck`."""
    parser.epilog = (
        f"Exit codes: 0 clean, {EXIT_REPAIRED} all damage was repaired, {EXIT_DAMAGED} damaged, "
        f"{EXIT_FAILED} the check did not finish."
    )
    set_for_operators(parser, _fsck)
    add_flag(
        parser, "--deep", "also read and verify the content of every file, and find leaked objects"
    )
    add_flag(parser, "--repair", "with --deep: delete leaked objects")
    parser.add_argument(
        "--scratch", type=Path, metavar="DIRECTORY",
        help="where to store a temporary copy of the metadata (default: the system's)",
    )  # fmt: skip
    add_flag(parser, "--json", "print one JSON object")


async def _fsck(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.admin.fsck import check_volume

    if options.repair and not options.deep:
        raise UsageError("--repair needs --deep", hint="nokv fsck --deep --repair")
    store = await fs.core.object_store()
    own = await own_cluster(fs.core, options)
    with (
        tempfile.TemporaryDirectory(prefix="nokv-fsck-", dir=options.scratch) as folder,
        output.status(),
    ):
        report = await check_volume(
            fs.core, store, Path(folder), cluster=own, deep=options.deep, repair=options.repair
        )
    if options.json:
        output.line(_report_fields(report))
    else:
        _print_report(report, deep=options.deep)
    if report.damaged:
        return EXIT_DAMAGED
    if report.unreachable:
        return EXIT_FAILED
    return EXIT_REPAIRED if report.repaired else 0


def _report_fields(report: Report) -> dict[str, Any]:
    fields = msgspec.structs.asdict(report)
    fields["findings"] = [finding._asdict() for finding in report.findings]
    fields["uncompared"] = [one._asdict() for one in report.uncompared]
    fields["unreachable"] = [one._asdict() for one in report.unreachable]
    return {**fields, "damaged": report.damaged}


def _print_report(report: Report, *, deep: bool) -> None:
    for finding in report.findings:
        print(f"{shard_label(finding.shard)}{finding.kind}: {finding.what}: {finding.detail}")
        for path in finding.paths + finding.holders:
            print(f"  in {output.shown(path)}")
    for one in report.unreachable:
        print(f"source {one.what} was not checked completely: {one.detail}")
    for one in report.uncompared:
        print(f"{shard_label(one.shard)}{one.what} was not compared with the others: {one.detail}")
    n_shown = len(report.findings)
    if sum(report.counts.values()) > n_shown:
        print(f"... and {sum(report.counts.values()) - n_shown} more")
    shards = f"{report.shards} shards, " if report.shards > 1 else ""
    print(
        f"version {report.version}: {shards}{output.plural(report.inodes, 'inode')}, "
        f"{output.plural(report.objects, 'object')} of {output.size(report.size_bytes)}"
        + (f", {report.read} read and verified" if deep else "")
    )
    for number, what in (
        (report.foreign, "imported from other buckets, without checksums"),
        (report.waiting, "of abandoned uploads waiting for the collector"),
        (report.in_flight, "of uploads in progress"),
        (report.unjudged, "without a known owner" + ("" if deep else ": check them with --deep")),
    ):
        if number:
            print(f"{output.plural(number, 'object')} {what}")
    if report.repaired:
        print(f"{output.plural(report.repaired, 'leaked object')} deleted")
    if report.damaged and report.counts.keys() == {"leaked"}:
        print("leaked objects only take space: delete them with nokv fsck --deep --repair")
    if report.counts.keys() & {"missing", "length", "corrupt"}:
        print("write the files again with nokv put, or nokv publish --replace --no-reuse")
    if "imported" in report.counts:
        print("bring imported directories up to date with nokv import --refresh")
    undamaged = "incomplete" if report.unreachable else "repaired" if report.repaired else "clean"
    print("damaged" if report.damaged else undamaged)
