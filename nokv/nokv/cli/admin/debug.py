"""`nokv debug`: decode stored records, state and log without a running node.

All stored data is MessagePack with arrays (docs/internals/formats.md), so it can be decoded without
a schema. The `msgpack` package is used if it is installed, otherwise msgspec.
"""

from __future__ import annotations

import argparse
import importlib
import json
import sys
from pathlib import Path
from typing import Any, Final

import msgspec

from nokv.cli import output
from nokv.cli.arguments import add_action
from nokv.errors import NokvError, NotFound, UsageError

SHOWN_BYTES: Final = 96
"""Longer byte strings are cut, and their length is added."""

VERSION_BYTES: Final = 8

COMMANDS_AT: Final = 3
"""Position of the commands in a log entry."""

END: Final = b"\xff" * 512
"""Greater than every key."""


def add_debug(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv debug`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    record = add_action(actions, "record", "decode one value")
    record.add_argument(
        "source", metavar="SOURCE", help="a file, hexadecimal digits, or - for standard input"
    )
    record.set_defaults(run=_record)
    state = add_action(actions, "state", "show the stored metadata of a node")
    state.add_argument("data_dir", type=Path, metavar="DATA_DIR", help="the node's data directory")
    state.add_argument(
        "--family", default="", metavar="NAME", help="show one family only, such as inode or dentry"
    )
    state.add_argument(
        "--limit", type=int, default=100, metavar="N",
        help="show at most N records of each family (default: 100)",
    )  # fmt: skip
    state.set_defaults(run=_state)
    log = add_action(actions, "log", "show the replicated log of a node")
    log.add_argument("data_dir", type=Path, metavar="DATA_DIR", help="the node's data directory")
    log.add_argument(
        "--first", type=int, default=0, metavar="INDEX",
        help="index of the first entry to show (default: the oldest)",
    )  # fmt: skip
    log.add_argument(
        "--limit", type=int, default=100, metavar="N", help="show at most N records (default: 100)"
    )
    log.set_defaults(run=_log)
    for action in (state, log):
        action.add_argument(
            "--shard", type=int, default=0, metavar="NUMBER", help="the shard to show (default: 0)"
        )


def decode(data: bytes) -> object:
    """Decode MessagePack without a schema.

    Raises:
        UsageError: the bytes are not MessagePack.
    """
    try:
        msgpack = importlib.import_module("msgpack")
    except ImportError:
        try:
            return msgspec.msgpack.decode(data)
        except (msgspec.DecodeError, RecursionError) as error:
            raise UsageError(f"not MessagePack: {error}") from None
    try:
        found: object = msgpack.unpackb(data, raw=False, strict_map_key=False)
    except (ValueError, RecursionError) as error:
        reason = str(error) or type(error).__name__
        raise UsageError(f"not MessagePack: {reason}") from None
    return found


def plain(value: object) -> Any:  # noqa: ANN401 - whatever JSON can hold
    """Return a value that JSON can hold. Bytes become text if printable, otherwise hex."""
    if isinstance(value, bytes):
        cut = value[:SHOWN_BYTES]
        more = f" ... {len(value)} bytes" if len(value) > SHOWN_BYTES else ""
        if cut.isascii() and cut.decode().isprintable():
            return f"b'{cut.decode()}'{more}"
        return f"0x{cut.hex()}{more}"
    if isinstance(value, list | tuple):
        return [plain(one) for one in value]
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    return value


def unfolded(value: object) -> object:
    """Return a log entry with its commands decoded, which are stored as bytes."""
    if (
        isinstance(value, list)
        and len(value) > COMMANDS_AT
        and isinstance(value[COMMANDS_AT], list)
    ):
        commands = [decode(one) for one in value[COMMANDS_AT] if isinstance(one, bytes)]
        return [*value[:COMMANDS_AT], commands, *value[COMMANDS_AT + 1 :]]
    return value


def _record(options: argparse.Namespace) -> int:
    source = options.source
    path = Path(source)
    if source == "-":
        data = sys.stdin.buffer.read()
    elif path.exists():
        data = path.read_bytes()
    else:
        try:
            data = bytes.fromhex(source.removeprefix("0x"))
        except ValueError:
            raise NotFound(f"{source} is neither a file nor hexadecimal digits") from None
    print(json.dumps(plain(decode(data)), indent=1))
    return 0


def _state(options: argparse.Namespace) -> int:
    from nokv.kv.errors import StoreFailed
    from nokv.kv.lmdb_store import open_reader
    from nokv.server.datadir import LOCK_FILE, state_path
    from nokv.settings.default_cluster import is_locked
    from nokv.state.store.families import Family

    families = list(Family)
    if options.family:
        names = {family.name.lower(): family for family in Family}
        if options.family not in names:
            raise UsageError(f"unknown family: {options.family}", hint=", ".join(names))
        families = [names[options.family]]
    path = state_path(options.data_dir, options.shard)
    if not path.is_dir():
        raise NotFound(f"{options.data_dir} contains no state", hint="name a node's data_dir")
    try:
        with open_reader(path, at_rest=not is_locked(options.data_dir / LOCK_FILE)) as reader:
            for family in families:
                for count, (key, value) in enumerate(reader.scan(family, b"", END)):
                    if count == options.limit:
                        break
                    fields: dict[str, Any] = {"family": family.name.lower(), "key": key.hex()}
                    output.line(fields | {"value": _shown(value)})
    except StoreFailed as error:
        raise NokvError(str(error)) from None
    return 0


def _shown(value: bytes) -> Any:  # noqa: ANN401 - whatever JSON can hold
    try:
        return plain(unfolded(decode(value)))
    except UsageError:
        pass
    try:
        # A record with a history is stored after the version that wrote it.
        record = plain(decode(value[VERSION_BYTES:]))
    except UsageError:
        return plain(value)
    return {"version": int.from_bytes(value[:VERSION_BYTES]), "record": record}


def _log(options: argparse.Namespace) -> int:
    from nokv.server.datadir import log_path
    from nokv_replication.storage import records

    segments = sorted(log_path(options.data_dir, options.shard).glob("*.log"))
    if not segments:
        raise NotFound(f"{options.data_dir} contains no log", hint="name a node's data_dir")
    left = options.limit
    for segment in segments:
        data = memoryview(segment.read_bytes())
        first = records.decode_at(data, 0, 0)
        if first is None:
            output.line({"segment": segment.name, "error": "no valid header"})
            continue
        header: Any = decode(bytes(first.payload))
        output.line({"segment": segment.name, "header": plain(header)})
        for record in records.scan(data, first.end, header[5]):
            entry = record.type == records.RecordType.ENTRY
            if entry and record.entry_index < options.first:
                continue
            if left <= 0:
                return 0
            left -= 1
            output.line(
                {
                    "type": record.type.name.lower(),
                    "index": record.entry_index,
                    "term": record.term,
                    "payload": _shown(bytes(record.payload)),
                }
            )
    return 0
