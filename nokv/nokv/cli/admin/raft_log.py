"""`nokv raft-log`: show, verify and repair the replicated log of a stopped node.

Exit codes of `verify`: 0 the log is complete, 1 the next start will cut an incomplete end, 2 the
node cannot start.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from nokv._guard import need_extra
from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag
from nokv.errors import DataDirectoryError, InvalidArgument, UsageError
from nokv.types.shards import node_of

if TYPE_CHECKING:
    from nokv_replication import Applied, Identity, Skip
    from nokv_replication.storage.disk import OsDisk
    from nokv_replication.storage.logtool import Line, Report

EXIT_TORN: Final = 1
EXIT_DAMAGED: Final = 2

_ENTRY: Final = re.compile(r"(\d{1,19}):([0-9a-f]{8})")
_INDEXED: Final = frozenset({"entry", "truncate", "install"})


def add_raft_log(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv raft-log`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    dump = add_action(actions, "dump", "show every record of the log")
    _add_path(dump)
    dump.add_argument(
        "--from",
        type=int,
        default=0,
        dest="first",
        metavar="INDEX",
        help="index of the first entry to show (default: the oldest)",
    )
    dump.add_argument(
        "--to", type=int, dest="last", metavar="INDEX",
        help="index of the last entry to show (default: the newest)",
    )  # fmt: skip
    add_flag(dump, "--json", "print one JSON object per line")
    dump.set_defaults(run=_dump)
    verify = add_action(actions, "verify", "check that the node can start from its logs")
    _add_path(verify, "all")
    add_flag(verify, "--json", "print one JSON object per shard")
    verify.set_defaults(run=_verify)
    skip = add_action(actions, "skip", "make the node skip an entry that cannot be applied")
    skip.epilog = (
        "For an entry that no build can apply. Stop all nodes, skip the entry on each of them, then"
        " start them. The commands in the entry are lost. Nodes that skip different entries refuse"
        " each other."
    )
    skip.add_argument("index", type=int, metavar="INDEX", help="the index of the entry")
    _add_path(skip)
    skip.add_argument(
        "--entry",
        metavar="TERM:CRC",
        help="the entry as printed by another node, if this node's log ends before it",
    )
    add_flag(skip, "--remove", "cancel the skip; only before the node has passed the entry")
    skip.set_defaults(run=_skip)
    skips = add_action(actions, "skips", "list the entries that the node skips")
    _add_path(skips)
    add_flag(skips, "--json", "print one JSON object per line")
    skips.set_defaults(run=_skips)


def _add_path(parser: argparse.ArgumentParser, shards: str = "0") -> None:
    parser.add_argument(
        "--shard", type=int, metavar="NUMBER", help=f"the shard of the log (default: {shards})"
    )
    either = parser.add_mutually_exclusive_group()
    either.add_argument(
        "path",
        nargs="?",
        type=Path,
        metavar="DATA_DIR|CONFIG",
        help="the node's data directory or its settings (default: node.toml)",
    )
    either.add_argument(
        "--config", type=Path, metavar="FILE", help="the node's settings"
    )  # fmt: skip


# ---------------------------------------------------------------- the directory


def _data_dir(options: argparse.Namespace) -> Path:
    """Return the data directory for a path to it or to a node's settings.

    Raises:
        ConfigError: the settings cannot be read.
    """
    need_extra("server")
    path: Path = options.path or options.config or Path("node.toml")
    if path.is_dir():
        return path
    from nokv.server.config import load

    return Path(load(path).data_dir)


class _Part(NamedTuple):
    """A stopped node's part of one shard."""

    state: Path
    identity: Identity
    disk: OsDisk
    """That of its log."""


@contextmanager
def _stopped(data_dir: Path, shard: int) -> Iterator[_Part]:
    """Lock the directory of a stopped node, and yield its part of a shard.

    Convert errors of the log to NokvErrors.
    """
    from nokv.server.datadir import (
        give_to_owner,
        home,
        lock,
        log_path,
        read_identity,
        replication_identity,
        state_path,
    )
    from nokv_replication import ReplicationError
    from nokv_replication.storage.disk import OsDisk

    read_identity(data_dir)
    folder = log_path(data_dir, shard)
    if not folder.is_dir():
        hint = "name the node's data directory, and select one of its shards with --shard"
        raise DataDirectoryError(f"{data_dir} contains no log of shard {shard}", hint=hint)
    identity = replication_identity(read_identity(home(data_dir, shard)), shard)
    held = lock(data_dir)
    try:
        yield _Part(state_path(data_dir, shard), identity, OsDisk(folder))
    except ReplicationError as error:
        raise InvalidArgument(str(error)) from error
    finally:
        give_to_owner(data_dir)
        os.close(held)


def _position(path: Path) -> Applied:
    """Return the position of the stored state; the start if there is no state yet.

    Raises:
        DataDirectoryError: the store cannot be read, or was written by a newer build.
    """
    from nokv.kv.errors import StoreFailed
    from nokv.kv.lmdb_store import open_reader
    from nokv.server.shard.machine import applied_of
    from nokv.state.store import keys
    from nokv.state.store.families import Family
    from nokv.state.store.records import decode_counters, decode_position
    from nokv_replication import Applied

    if not path.exists():
        return Applied()
    try:
        with open_reader(path, at_rest=True) as reader:
            position = reader.get(Family.META, keys.POSITION)
            counters = reader.get(Family.META, keys.COUNTERS)
        if position is None or counters is None:
            return Applied()
        return applied_of(decode_position(position), decode_counters(counters))
    except StoreFailed as error:
        raise DataDirectoryError(f"the state cannot be read: {error}") from None
    except msgspec.MsgspecError as error:
        message = f"the state was written by another build and cannot be read: {error}"
        raise DataDirectoryError(message, hint="use the build that wrote it") from None


# ---------------------------------------------------------------- dump


def _dump(options: argparse.Namespace) -> int:
    from nokv_replication.storage import logtool

    whole = not options.first and options.last is None
    last = options.last if options.last is not None else sys.maxsize
    with _stopped(_data_dir(options), options.shard or 0) as (_, _, disk):
        for line in logtool.dump(disk):
            if line.kind in _INDEXED:
                if not options.first <= line.index <= last:
                    continue
            elif not whole and line.kind not in {"torn", "damaged"}:
                continue
            fields = _line_fields(line)
            if options.json:
                output.line(fields)
            else:
                print(_line_text(fields))
    return 0


def _line_fields(line: Line) -> dict[str, Any]:
    """Return a record for JSON: sizes in bytes, times in ns."""
    from nokv_replication.storage import logtool

    fields: dict[str, Any] = {
        "file": line.file,
        "offset_bytes": line.offset_bytes,
        "size_bytes": line.size_bytes,
        "kind": line.kind,
    }
    if line.kind in {"torn", "damaged"}:
        return fields
    fields |= {"index": line.index, "term": line.term, "batch_start": line.batch_start}
    fields |= {"payload_bytes": len(line.payload), "crc": f"{line.crc:08x}"}
    if line.kind == "entry":
        entry = logtool.entry_of(line)
        if entry is None:
            return fields | {"entry": "unreadable"}
        fields |= {"entry": entry.kind.name.lower(), "payloads": len(entry.payloads)}
        fields |= {"wall_ns": entry.wall_ns, "cluster_ns": entry.cluster_ns}
    return fields


def _line_text(fields: dict[str, Any]) -> str:
    where = f"{fields['file']}+{fields['offset_bytes']}"
    kind = fields["kind"]
    if kind in {"torn", "damaged"}:
        return f"{where} {kind}: {fields['size_bytes']} bytes without a valid record"
    words = [where, kind]
    if kind in _INDEXED or kind == "header":
        words.append(str(fields["index"]))
    words.append(f"term {fields['term']}")
    if kind == "entry":
        words.append(fields["entry"])
        if "wall_ns" in fields:
            words.append(f"of {fields['payloads']}")
            words.append(_time(fields["wall_ns"]))
            words.append(f"cluster {fields['cluster_ns'] / 1e9:.3f}s")
    words.append(f"{fields['payload_bytes']} bytes crc {fields['crc']}")
    return " ".join(words) + (" synced-before" if fields["batch_start"] else "")


def _time(wall_ns: int) -> str:
    try:
        return f"{datetime.fromtimestamp(wall_ns // 10**9, UTC):%Y-%m-%dT%H:%M:%SZ}"
    except ValueError, OverflowError, OSError:
        return f"{wall_ns} ns"


# ---------------------------------------------------------------- verify


def _verify(options: argparse.Namespace) -> int:
    from nokv.server.datadir import further_shards

    data_dir, code = _data_dir(options), 0
    shards = (0, *further_shards(data_dir)) if options.shard is None else (options.shard,)
    for shard in shards:
        fields = _examine(data_dir, shard)
        if len(shards) > 1 and not options.json:
            print(f"shard {shard}:")
        _print_result(options, fields | {"shard": shard})
        code = max(code, {"whole": 0, "torn": EXIT_TORN, "damaged": EXIT_DAMAGED}[fields["state"]])
    return code


def _examine(data_dir: Path, shard: int) -> dict[str, Any]:
    """Return the state of a shard's log, for JSON."""
    from nokv_replication import DiskFailed, LogDamaged, StartRefused
    from nokv_replication.storage import logtool
    from nokv_replication.storage import skipped_entries as skips

    with _stopped(data_dir, shard) as (stored, identity, disk):
        try:
            report = logtool.examine(disk, identity)
            skipped = skips.load(disk, identity.cluster)
            applied = _position(stored)
        except (LogDamaged, StartRefused, DiskFailed, DataDirectoryError) as error:
            file, offset = getattr(error, "file", ""), getattr(error, "offset_bytes", 0)
            return {"state": "damaged", "file": file, "offset_bytes": offset, "problem": str(error)}
    problem = _gap(report, applied) or _poison(report, applied, skipped)
    state = "damaged" if problem else "torn" if report.cuts else "whole"
    return {"state": state, "problem": problem} | _report_fields(report, applied)


def _gap(report: Report, applied: Applied) -> str:
    position = applied.index, applied.term
    if report.last_index < applied.index and report.announced != position:
        return (
            f"the log ends at entry {report.last_index}, but the state is at {applied.index}: the"
            " log has lost its tail. Keep this node stopped (nokv member --help)"
        )
    if report.first_index <= applied.index + 1:
        return ""
    return (
        f"the log begins at entry {report.first_index}, but the state is at {applied.index}: the"
        " state is an older copy. Keep this node stopped (nokv member --help)"
    )


def _poison(report: Report, applied: Applied, skipped: tuple[Skip, ...]) -> str:
    passed = {skip.index for skip in skipped}
    for index, reason in report.unreadable_first:
        if index > applied.index and index not in passed:
            return reason
    return ""


def _report_fields(report: Report, applied: Applied) -> dict[str, Any]:
    return {
        "segments": report.segments,
        "size_bytes": report.size_bytes,
        "first_index": report.first_index,
        "last_index": report.last_index,
        "last_term": report.last_term,
        "term": report.hard_state.term,
        "vote": report.hard_state.vote,
        "applied_index": applied.index,
        "unreadable": report.unreadable,
        "torn": [
            {"file": cut.file, "offset_bytes": cut.offset_bytes, "size_bytes": cut.size_bytes}
            for cut in report.cuts
        ],
    }


def _print_result(options: argparse.Namespace, fields: dict[str, Any]) -> None:
    if options.json:
        output.line(fields)
        return
    if "segments" in fields:
        count = fields["last_index"] - fields["first_index"] + 1
        held = f"entries {fields['first_index']} to {fields['last_index']}" if count else "no entry"
        print(
            f"{held} in {fields['segments']} segments, {output.size(fields['size_bytes'])}; term"
            f" {fields['term']}; the state is at {fields['applied_index']}"
        )
        for cut in fields["torn"]:
            # If the state is ahead of the log, this end was synced: see the problem below.
            meaning = (
                " never synced; nothing in it was acknowledged, and the next start removes it"
                if not fields["problem"]
                else " apparently never synced"
            )
            print(
                f"{cut['file']}+{cut['offset_bytes']}: torn tail of {cut['size_bytes']} bytes,"
                f"{meaning}"
            )
    if fields["problem"]:
        where = f"{fields['file']}+{fields['offset_bytes']}: " if fields.get("file") else ""
        print(f"{where}{fields['problem']}")
    else:
        print("the node can start from this log")


# ---------------------------------------------------------------- skip


def _skip(options: argparse.Namespace) -> int:
    from nokv_replication.storage import logtool
    from nokv_replication.storage import skipped_entries as skips

    given = _given(options.index, options.entry)
    with _stopped(_data_dir(options), options.shard or 0) as (stored, identity, disk):
        cluster, node = identity.cluster, node_of(identity.node)
        applied, pending = _position(stored), skips.load(disk, cluster)
        if options.remove:
            kept = skips.without(applied, pending, options.index)
            skips.store(disk, cluster, kept)
            print(f"node {node} will not skip entry {options.index}")
            return 0
        log, _ = logtool.open_read_only(disk, identity)
        chosen = skips.choose(log, applied, pending, options.index, given)
        log.close()
        skips.store(disk, cluster, skips.merged(pending, (chosen,)))
    shard = f" --shard {options.shard}" if options.shard else ""
    print(f"node {node} will skip entry {skips.named((chosen,))} when it starts")
    print(
        "run the same on every other node before it starts. If its log ends before that entry:"
        f" nokv raft-log skip {chosen.index} --entry {chosen.term}:{chosen.crc:08x}{shard}"
    )
    return 0


def _given(index: int, text: str | None) -> Skip | None:
    from nokv_replication import Skip

    if text is None:
        return None
    match = _ENTRY.fullmatch(text)
    if match is None:
        raise UsageError(f"invalid entry: {text}", hint="write TERM:CRC as printed by another node")
    return Skip(index, int(match[1]), int(match[2], 16))


def _skips(options: argparse.Namespace) -> int:
    from nokv_replication.storage import skipped_entries as skips

    with _stopped(_data_dir(options), options.shard or 0) as (stored, identity, disk):
        applied = _position(stored)
        every = skips.merged(applied.skips, skips.load(disk, identity.cluster))
    for skip in every:
        state = "applied" if skip.index <= applied.index else "waits"
        if options.json:
            entry = f"{skip.term}:{skip.crc:08x}"
            output.line({"index": skip.index, "entry": entry, "state": state})
            continue
        print(f"{skip.index} --entry {skip.term}:{skip.crc:08x} {state}")
    return 0
