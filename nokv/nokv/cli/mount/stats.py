"""`nokv stats`: what a mount does. The mount answers by itself, also if its cluster is silent."""

from __future__ import annotations

import argparse
import errno
import os
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from nokv.cli import output
from nokv.cli.arguments import add_flag, filled
from nokv.errors import Unavailable, UsageError

if TYPE_CHECKING:
    from nokv_fuse.stats import Busiest, Stats, WriteBackStats

ANSWER_S: Final = 5.0
"""A mount that does not answer for this long hangs."""
INTERVAL_S: Final = 1.0
HEAD_EVERY: Final = 20
"""Lines of --watch after which the heading is repeated."""
COLUMNS: Final = ("requests/s", "errors/s", "read/s", "written/s", "median", "99 %")
MORE_COLUMNS: Final = ("not stored", "waiting")


def add_stats(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv stats`."""
    parser.add_argument(
        "directory", type=filled, metavar="DIR", help="a mount, or any directory in it"
    )
    add_flag(parser, "--json", "print all counters since the start as a JSON object")
    add_flag(parser, "--watch", "print the activity of each second until interrupted")
    parser.set_defaults(run=_stats)


def _stats(options: argparse.Namespace) -> int:
    before = read(options.directory)
    if options.json:
        while True:
            output.line(msgspec.to_builtins(before))
            if not options.watch:
                return 0
            sys.stdout.flush()
            time.sleep(INTERVAL_S)
            before = read(options.directory)
    lines = 0
    while True:
        begun_s = time.monotonic()
        time.sleep(INTERVAL_S)
        now = read(options.directory)
        passed_s = time.monotonic() - begun_s
        if now.started_s != before.started_s:  # another process, with other counters
            before = now
        if not options.watch:
            _report(before, now, passed_s)
            return 0
        if lines % HEAD_EVERY == 0:
            print("".join(f"{name:>12}" for name in (*COLUMNS, *MORE_COLUMNS)))
        print("".join(f"{value:>12}" for value in _activity(before, now, passed_s)), flush=True)
        before, lines = now, lines + 1


def read(directory: str) -> Stats:
    """Return the figures of a mount.

    Raises:
        UsageError: nothing is mounted there.
        Unavailable: the mount's process has died, or does not answer.
    """
    from nokv.host.mounts import DIED, FILESYSTEM, STATS_XATTR, mount_table, real_path
    from nokv_fuse.stats import Stats

    found: list[bytes | OSError] = []

    def ask() -> None:
        try:
            path, table = Path(real_path(directory)), mount_table()
            top = next((one for one in map(str, (path, *path.parents)) if one in table), None)
            if top is None or table[top].filesystem != FILESYSTEM:
                message = f"{path} is not a mount of nokv"
                raise UsageError(message, hint=f"list them: mount -t {FILESYSTEM}")
            found.append(os.getxattr(top, STATS_XATTR))
        except OSError as error:
            found.append(error)

    # The end of this process also ends a thread that waits for the mount.
    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join(ANSWER_S)
    if not found:
        message = f"the process of the mount at {directory} has not answered for {ANSWER_S:g} s"
        raise Unavailable(message, hint=f"to give the mount up: umount -f -l {directory}")
    if isinstance(found[0], OSError):
        if found[0].errno in DIED:
            message = f"the process of the mount at {directory} has died"
            raise Unavailable(message, hint="run nokv mount again at the same place")
        if found[0].errno in {errno.ENODATA, errno.EOPNOTSUPP}:
            message = f"the mount at {directory} has no figures"
            raise UsageError(message, hint="unmount it, and mount it again with this version")
        raise found[0]
    return msgspec.json.decode(found[0], type=Stats)


# ---------------------------------------------------------------- figures


def quantile_s(bounds_s: Sequence[float], counts: Sequence[int], part: float) -> float:
    """Return a quantile of a histogram, with linear interpolation as in Prometheus."""
    rank, lower_s = part * sum(counts), 0.0
    for bound_s, count in zip(bounds_s, counts, strict=False):
        if count and rank <= count:
            return lower_s + (bound_s - lower_s) * rank / count
        rank -= count
        lower_s = bound_s
    return lower_s


def _counts(stats: Stats, names: Iterable[str]) -> list[int]:
    """Return the histogram of several operations together."""
    rows = [stats.operations[name].counts for name in names if name in stats.operations]
    return [sum(column) for column in zip([0] * (len(stats.bounds_s) + 1), *rows, strict=True)]


def _grown(before: Stats, now: Stats, names: Iterable[str]) -> list[int]:
    names = list(names)
    pairs = zip(_counts(before, names), _counts(now, names), strict=True)
    return [after - earlier for earlier, after in pairs]


def _latencies(stats: Stats, counts: Sequence[int]) -> tuple[str, str]:
    """Return the median and the 99th percentile as text."""
    if not any(counts):
        return "-", "-"
    median_s, most_s = (quantile_s(stats.bounds_s, counts, part) for part in (0.5, 0.99))
    return f"{median_s * 1e3:.2f} ms", f"{most_s * 1e3:.2f} ms"


def _activity(before: Stats, now: Stats, passed_s: float) -> tuple[str, ...]:
    """Return one line of --watch. Waits for locks say nothing about the speed."""
    counts = _grown(before, now, now.operations.keys() - {"setlkw"})
    errors = sum(now.errors.values()) - sum(before.errors.values())
    return (
        f"{sum(counts) / passed_s:.0f}",
        f"{errors / passed_s:.0f}",
        output.size((now.read_bytes - before.read_bytes) / passed_s),
        output.size((now.written_bytes - before.written_bytes) / passed_s),
        *_latencies(now, counts),
        output.size(now.unpublished_bytes),
        str(now.waiting),
    )


def _write_back_text(journal: WriteBackStats | None) -> str:
    if journal is None:
        return "off"
    changes, size = output.plural(journal.unsent_changes, "change"), journal.unsent_bytes
    batches = output.plural(journal.batches, "batch", "batches")
    recalls = output.plural(journal.recalls, "recall")
    text = f"{changes} with {output.size(size)} unsent; {batches}, {recalls}"
    return f"{text}; FAILED: {output.shown(journal.failure)}" if journal.failure else text


def _readers_text(now: Stats) -> str:
    if (readers := now.readers) is None:
        return "off"
    running = f"{len(readers.processes)} of {readers.limit}"
    reads = f"{output.plural(readers.answered, 'read')} answered, {readers.returned:,} returned"
    return f"{running} with {output.size(readers.memory_bytes)}, {readers.lost} lost; {reads}"


def _busiest(found: Busiest) -> list[tuple[str, ...]]:
    rows = [(f"user {uid}", count) for uid, count in found.users]
    rows += [
        (f"process {one.pid}{_command_of(one.pid)} of user {one.uid}", one.requests)
        for one in found.processes
        if one.pid
    ]
    rows += [(f"directory {output.shown(path)}", count) for path, count in found.directories]
    return [(what, str(count)) for what, count in rows]


def _command_of(pid: int) -> str:
    try:
        name = Path(f"/proc/{pid}/comm").read_text(errors="replace").rstrip()
    except OSError:  # it has ended
        return ""
    return f" ({output.shown(name)})"


def _report(before: Stats, now: Stats, passed_s: float) -> None:
    from nokv.cli.cache import hits_text
    from nokv.cli.output import table

    connected = sum(now.nodes.values())
    cluster = f"{connected} of {output.plural(len(now.nodes), 'node')} connected"
    cluster += f", session valid for {now.session_s:.0f} s" if now.session_s else ", no session"
    if now.refusal:
        cluster += f": {output.shown(now.refusal)}"
    store = f"{output.plural(now.store_attempts, 'request')}, {now.store_failures} failed"
    if now.store_error:
        store += f", the last one: {output.shown(now.store_error)}"
    if now.damaged_reads:
        store += (
            f"; DAMAGED objects in {output.plural(now.damaged_reads, 'read')}: nokv fsck --deep"
        )
    cached = "off"
    if (cache := now.cache) is not None:
        cached = f"{output.size(cache.used_bytes)} of {output.size(cache.limit_bytes)}, "
        cached += hits_text(cache.hits, cache.hit_bytes, cache.misses)
        if cache.refused_bytes:
            cached += f", no room for {output.size(cache.refused_bytes)}"
        cached += f"; {output.shown(cache.error)}" if cache.error else ""
    shared = "off"
    if (reads := now.shared_cache) is not None:
        shared = hits_text(reads.hits, reads.hit_bytes, reads.misses)
        shared += f", {reads.bypassed} bypassed, {output.plural(reads.failures, 'failure')}"
        shared += reads.error and f", the last one: {output.shown(reads.error)}"
    metadata = "off"
    if now.delegations is not None:
        metadata = f"{now.delegations:,} directories, {output.plural(now.metadata_hits, 'hit')}"
    waiting = output.plural(now.waiting, "waiting request")
    if now.waiting:
        waiting += f" for up to {now.waiting_s:.1f} s"
    stored = f"{output.size(now.unpublished_bytes)} not stored yet"
    errors = ", ".join(f"{name} {count}" for name, count in sorted(now.errors.items()))
    for name, text in (
        ("process", f"{now.process}, for {output.duration(time.time() - now.started_s)}"),
        ("restarts", f"{now.restarts} after a crash, {output.plural(now.reloads, 'reload')}"),
        ("memory", output.size(now.memory_bytes)),
        ("cluster", cluster),
        ("object store", store),
        ("disk cache", cached),
        ("shared cache", shared),
        ("metadata cache", metadata),
        ("write-back", _write_back_text(now.write_back)),
        ("readers", _readers_text(now)),
        ("programs", f"{output.plural(now.open_files, 'open file')}, {waiting}"),
        ("waits for locks", str(now.waiting_locks)),
        ("read", output.size(now.read_bytes)),
        ("written", f"{output.size(now.written_bytes)}, {stored}"),
        ("errors", errors or "0"),
    ):
        print(f"{name:<17}{text}")
    if now.busiest is not None and now.busiest.users:
        print("\n" + table(("busiest in the last minute", "requests"), _busiest(now.busiest)))
    rows: list[tuple[str, ...]] = []
    for name in sorted(now.operations):
        counts = _counts(now, [name])
        rate = sum(_grown(before, now, [name])) / passed_s
        rows.append((name, str(sum(counts)), f"{rate:.0f}", *_latencies(now, counts)))
    if rows:
        print("\n" + table(("operation", "count", "now/s", "median", "99 %"), rows))
