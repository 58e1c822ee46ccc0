"""Formatting of output: JSON lines, names, sizes, durations and progress bars."""

from __future__ import annotations

import base64
import json
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from nokv.errors import quoted
from nokv.progress import listening
from nokv.types.display import duration, plural, shown, size  # noqa: F401

# mypy: implicit-reexport

if TYPE_CHECKING:
    import argparse

    from nokv.types.values import Attr

TYPES: Final = {
    0o1: "fifo",
    0o2: "character",
    0o4: "directory",
    0o6: "block",
    0o10: "file",
    0o12: "symlink",
    0o14: "socket",
}


def line(value: dict[str, Any]) -> None:
    """Print a JSON object on one line. It is ASCII: bytes that are not UTF-8 become `\\udcXX`."""
    sys.stdout.write(json.dumps(value, separators=(",", ":")) + "\n")


def named(key: str, text: str) -> dict[str, str]:
    """Return `{key: text}`. For a name that is not UTF-8, add `key_b64` with its bytes."""
    fields = {key: text}
    try:
        text.encode()
    except UnicodeEncodeError:
        data = text.encode("utf-8", "surrogateescape")
        fields[f"{key}_b64"] = base64.b64encode(data).decode()
    return fields


def attr_fields(attr: Attr) -> dict[str, Any]:
    """Return an inode's attributes for JSON. Times are ns since 1970, sizes bytes."""
    return {
        "type": TYPES.get(attr.mode >> 12, "unknown"),
        "inode": attr.inode,
        "view": attr.view,
        "mode": f"{attr.mode & 0o7777:04o}",
        "uid": attr.uid,
        "gid": attr.gid,
        "nlink": attr.nlink,
        "size": attr.size,
        "children": attr.children,
        "atime_ns": attr.atime_ns,
        "mtime_ns": attr.mtime_ns,
        "ctime_ns": attr.ctime_ns,
        "rdev": attr.rdev,
        "flags": attr.flags,
        "version": attr.version,
        "generation": attr.generation,
        "sha256": attr.sha256.hex(),
    }


def note(text: str, hint: str = "") -> None:
    """Print something to standard error that the user may not expect, although it is no error."""
    sys.stderr.write(f"nokv: note: {shown(text)}\n" + (f"hint: {hint}\n" if hint else ""))


def warn(text: str, hint: str = "") -> None:
    """Print a warning to standard error. The caller escapes the names in it."""
    sys.stderr.write(f"nokv: warning: {text}\n" + (f"hint: {hint}\n" if hint else ""))


def command(options: argparse.Namespace, *words: str) -> str:
    """Return a nokv command for the same cluster, quoted for the shell."""
    named = getattr(options, "cluster", None)
    cluster = ("--cluster", named) if named else ()
    return " ".join(map(quoted, ("nokv", *words, *cluster)))


def bare(name: str) -> str:
    """Return a name for a line of its own: escaped on a terminal, unchanged in a pipe, as ls(1)."""
    return shown(name) if sys.stdout.isatty() else name


def long_line(attr: Attr, name: str, *, human: bool = False) -> str:
    """Return one line of `ls -l`, or of `ls -lh` if `human` is set."""
    count = str(attr.children if attr.mode >> 12 == 0o4 else attr.size)
    if human and attr.mode >> 12 != 0o4:
        count = short_size(attr.size)
    who = f"{attr.uid:>5} {attr.gid:>5}"
    when = moment(attr.mtime_ns)
    return f"{stat.filemode(attr.mode)} {attr.nlink:>3} {who} {count:>12} {when} {name}"


def moment(wall_ns: int) -> str:
    """Return a time in ns since 1970 as local date and time, to the second."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(wall_ns // 1_000_000_000))


def short_size(n_bytes: float) -> str:
    """Return a size for a column, such as `1.5MiB`. `quota set` accepts it."""
    return size(n_bytes).replace(" ", "")


@contextmanager
def status() -> Iterator[None]:
    """Show the steps that a block reports, with a spinner, if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console
    from rich.live import Live
    from rich.spinner import Spinner

    spinner, console = Spinner("dots"), Console(stderr=True)
    live = Live(spinner, console=console, transient=True, redirect_stdout=sys.stdout.isatty())
    with live, listening(lambda text: spinner.update(text=text)):
        yield


@contextmanager
def progress(
    what: str, total: int | None, *, in_bytes: bool = True
) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if standard error is a terminal. Yield a function that advances it."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        MofNCompleteColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        *(
            (DownloadColumn(binary_units=True), TransferSpeedColumn())
            if in_bytes
            else (MofNCompleteColumn(),)
        ),
        TimeRemainingColumn(),
    )
    console, is_shared = Console(stderr=True), sys.stdout.isatty()
    with Progress(*columns, console=console, transient=True, redirect_stdout=is_shared) as bar:
        task = bar.add_task(what, total=total)
        with listening(lambda text: bar.update(task, description=text)):
            yield lambda done: bar.update(task, advance=done, description=what)


def table(head: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    """Return a table as text, with aligned columns."""
    full = [r for r in rows if len(r) <= 3 or any(r[3:])]
    widths = [max(len(row[i]) for row in [head, *full]) for i in range(len(head))]
    lines = [
        "  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True))
        for row in [head, *rows]
    ]
    return "\n".join(line.rstrip() for line in lines)
