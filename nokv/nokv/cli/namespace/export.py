"""`nokv export`: write a directory to a bucket as plain objects."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_at, add_flag, set_command
from nokv.cli.connection import with_client
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.namespace.put_get_cat import Bar
from nokv.cli.paths import READ, add_path

if TYPE_CHECKING:
    from nokv.client import AsyncClient, Exported


def add_export(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv export`."""
    parser.epilog = "A repeated export sends only changes. It replaces only objects that it wrote."
    add_path(parser, "path", READ.but(matches=False, follows=True), "the directory")
    parser.add_argument("url", metavar="URL", help="the target, as s3://BUCKET/PREFIX")
    add_at(parser, times=False)
    add_flag(parser, "--delete", "delete the objects of earlier exports whose files are gone")
    add_flag(parser, "--allow-empty", "let --delete proceed although the directory has no files")
    add_flag(parser, "--force", "export the directory even if it is marked as incomplete")
    add_flag(parser, "--dry-run", "list what would be written and deleted, and change nothing")
    add_flag(parser, "--json", "print a JSON object for each key that differs, then the totals")
    for flag, metavar, text in (
        ("--endpoint", "URL", "the server, or `aws` (default: that of the profile or the volume)"),
        ("--region", "REGION", "the bucket's region, if its server does not name it"),
        ("--profile", "NAME", "the AWS profile with the credentials for the target"),
        (
            "--kms-key",
            "KEY",
            "the KMS key for the objects (default: the volume's key, if the bucket is the same)",
        ),
    ):
        parser.add_argument(flag, default="", metavar=metavar, help=text)
    set_command(parser, with_client(_export))


async def _export(fs: AsyncClient, options: argparse.Namespace) -> int:
    def show(outcome: Exported) -> None:
        key, state, size, error = outcome
        reason = getattr(error, "message", "")
        if state == "unchanged":
            return
        if options.json:
            fields = {"state": state, "size": size} | ({"reason": reason} if error else {})
            output.line(output.named("key", key) | fields)
        elif state == "skipped":
            output.note(f"{key}: {reason}")
        elif error is not None:
            complain(error, about=f"{options.path.rstrip('/')}/{key}")
        elif options.dry_run:
            sys.stdout.write(f"{'write' if state == 'written' else 'delete'} {output.shown(key)}\n")

    with Bar("export") as bar:
        result = await fs.export_tree(
            options.path,
            options.url,
            at=options.at or None,
            delete=options.delete,
            allow_empty=options.allow_empty,
            force=options.force,
            dry_run=options.dry_run,
            endpoint=options.endpoint,
            region=options.region,
            profile=options.profile,
            kms_key=options.kms_key,
            on_start=bar.start,
            progress=bar.advance,
            on_outcome=show,
        )
    totals = result._asdict()
    if options.json:
        output.line(totals | {"dry_run": options.dry_run})
    else:
        written = f"{totals.pop('written'):,} written ({output.size(totals.pop('written_bytes'))})"
        parts = [written, *(f"{count:,} {state}" for state, count in totals.items() if count)]
        sys.stdout.write("dry run: " * options.dry_run + ", ".join(parts) + "\n")
        if options.delete and result.failed:
            output.note("old objects remain until an export has no failures")
    return EXIT_FAILED if result.failed else 0
