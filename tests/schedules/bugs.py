"""The rules of the mount, each switched off in one place, with programs that then fail."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from msgspec.structs import replace
from tests.machine.bugs import Bug, Replacement
from tests.schedules.cases import KNOWN, READ, REPLACE_TWICE, THREE
from tests.schedules.explore import Case

from nokv.client.cluster.command_stream import CommandStream
from nokv_fuse.files.contents import Contents
from nokv_fuse.files.file import File
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.metadata.lookup import Lookups
from nokv_fuse.values import FOPEN_KEEP_CACHE

COUNT = "open f; count; close"
BUGS: dict[str, tuple[Bug, Case]] = {}


def plant(what: str, place: tuple[Any, str], *programs: tuple[str, str], **how: Any) -> Any:
    """Register a bug under its function's name, with a case that finds it."""

    def register(replacement: Replacement) -> Replacement:
        bug = Bug("mount", what, (place,), replacement)
        BUGS[replacement.__name__] = bug, Case(programs, **how)
        return replacement

    return register


@plant(
    "a lookup trusts the name that the kernel knows",
    (Lookups, "_ask"),
    ("A", "rename f h; rename g f"),
    ("B", "open f; read"),
    files=(("f", "00"), ("g", "gg")),
    before=(("B", "stat f; stat f; stat f"),),
)
async def stale_name(original: Any, lookups: Any, *arguments: Any, **how: Any) -> Any:
    directory, name = arguments[-2:]
    if (node := lookups._nodes.named(directory.id, name)) is None:
        return await original(lookups, *arguments, **how)
    return await lookups._requests.attributes(node.at), await lookups._requests.body(node.at)


@plant(
    "a repeated lookup does not reserve its file",
    (Lookups, "is_repeating"),
    ("A", REPLACE_TWICE),
    ("B", READ),
    files=THREE,
    valid_s=0.0,
)
def no_reservation(original: Any, *arguments: Any) -> bool:
    del original, arguments
    return False


@plant(
    "a removal does not wait for the map of an open file",
    (OpenFiles, "removing"),
    ("A", "open f; write aa; sync; read; close"),
    ("A", "unlink f"),
    before=KNOWN,
)
def removal_without_map(original: Any, *arguments: Any) -> Any:
    del original, arguments
    return nullcontext()


@plant(
    "open keeps the pages of an older generation",
    (OpenFiles, "open"),
    ("A", "open f; write aa; close"),
    ("B", "open f; read"),
    before=(("B", "open f; read; close"),),
)
def old_pages(original: Any, *arguments: Any, **named: Any) -> Any:
    opened = original(*arguments, **named)
    return replace(opened, flags=opened.flags | FOPEN_KEEP_CACHE)


@plant(
    "an owner that has lost its lock publishes in the next session",
    (File, "fence"),
    ("A", "open f; count"),
    ("B", "open f; count; count"),
    faults=("end", "expire"),
)
def publish_without_lock(original: Any, file: File, **how: Any) -> None:
    del original, how
    file.lock_session = None


@plant("a lock is granted without a look at the file", (File, "renew"), ("A", COUNT), ("B", COUNT))
async def no_renewal(original: Any, *arguments: Any) -> bool:
    del original, arguments
    return True


@plant("an unlock publishes nothing", (File, "publish_mapped"), ("A", COUNT), ("B", COUNT))
async def no_hand_over(original: Any, self: File) -> None:
    del original, self


@plant(
    "a truncation waits for the next publish",
    (Contents, "removes"),
    ("A", "open f truncate; close"),
    ("B", "open f append; append bb; close"),
)
def late_truncation(original: Any, *arguments: Any) -> bool:
    del original, arguments
    return False


@plant(
    "two commands publish one appended line",
    (File, "write"),
    ("A", "open f append; append aa; close"),
    ("B", "open f append; append bb; close"),
)
async def torn_lines(original: Any, file: File, offset: int, data: bytes, **how: Any) -> None:
    await original(file, offset, data[:1], **how)
    await file.publish()
    await original(file, offset + 1, data[1:], **how)


@plant(
    "after the end of a session, the next one repeats what was sent",
    (CommandStream, "drain"),
    ("A", "open f append; append aa; open f"),
    faults=("end", "expire"),
)
async def published_twice(original: Any, self: CommandStream, timeout_s: float) -> bool:
    del original, timeout_s
    for call in self._open.values():
        call.unresolved = 0
    return True
