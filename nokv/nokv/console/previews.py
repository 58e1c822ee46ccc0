"""The beginning of a file as lines, a table or an image. It reads less than 4 MiB."""

from __future__ import annotations

import asyncio
import csv
import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import Annotated, Final, NamedTuple

import msgspec

from nokv.agent.index.fields.formats import plain_text
from nokv.agent.index.fields.tables import read_cells
from nokv.agent.text.charsets import is_utf8
from nokv.console import text
from nokv.console.downloads import IMAGE_BYTES_MAX, is_image
from nokv.console.visits import Reader
from nokv.types.display import plural

FIRST_BYTES: Final = 256 * 1024
HEADER_BYTES_MAX: Final = 3 << 20
LINES_MAX: Final = 2000
ROWS_MAX: Final = 500
COLUMNS_MAX: Final = 100
INDENTS_MAX: Final = 4_000_000
"""JSON remains in one line if formatting it might need more."""


class Preview(NamedTuple):
    """What a page shows of a file."""

    lines: Sequence[str] = ()
    tables: Sequence[Sequence[Sequence[str]]] = ()
    """The first row of each is its header."""
    is_image: bool = False
    is_formatted: bool = False
    """Whether the file can also be shown as its plain lines."""
    note: str = ""
    next_line: int = 0


class _Tensor(msgspec.Struct):
    dtype: str
    shape: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]], msgspec.Meta(max_length=64)
    ]


async def preview(reader: Reader, path: str, size: int, *, is_plain: bool) -> Preview:
    """Return the preview of a regular file. `is_plain`: do not format JSON and tables."""
    if not size:
        return Preview(note="This file is empty.")
    data = await reader.read(path, 0, FIRST_BYTES)
    if is_image(path, data):
        is_small = size <= IMAGE_BYTES_MAX
        return Preview(is_image=is_small, note="" if is_small else "This image is too large.")
    if path.endswith(".safetensors"):
        end = 8 + int.from_bytes(data[:8], "little")
        if len(data) < end <= HEADER_BYTES_MAX:
            data = await reader.read(path, 0, end)
        return await asyncio.to_thread(_tensors, data[8:end])
    return await asyncio.to_thread(
        _of_text, path, data, is_whole=len(data) >= size, is_plain=is_plain
    )


def _tensors(data: bytes) -> Preview:
    try:
        header = msgspec.json.decode(data, type=dict[str, object])
        metadata = msgspec.convert(header.pop("__metadata__", None) or {}, dict[str, str])
        tensors = msgspec.convert(header, dict[str, _Tensor])
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return Preview(note="The header of this file is damaged, or has more than 3 MiB.")
    rows = [
        (name, one.dtype, str(one.shape), f"{math.prod(one.shape):,}")
        for name, one in tensors.items()
    ]
    total = sum(math.prod(one.shape) for one in tensors.values())
    note = f"{plural(len(rows), 'tensor')} with {total:,} parameters."
    if len(rows) > LINES_MAX:
        note += f" The first {LINES_MAX} are shown."
    first = [[("Metadata", "Value"), *islice(metadata.items(), ROWS_MAX)]] if metadata else []
    return Preview(
        tables=[*first, [("Tensor", "Type", "Shape", "Parameters"), *rows[:LINES_MAX]]], note=note
    )


def _of_text(path: str, data: bytes, *, is_whole: bool, is_plain: bool) -> Preview:
    content = text.decoded(data, is_whole=is_whole)
    if content is None:
        return Preview(note="This file is binary. Download it to open it.")
    content, is_formatted = content.removeprefix("\ufeff"), False
    if not is_whole:
        content = content.rpartition("\n")[0] or content
    ending = "" if is_plain else path.lower().rpartition(".")[2]
    with suppress(csv.Error, msgspec.DecodeError, UnicodeError, RecursionError):
        if ending in {"csv", "tsv"} and (table := _table(content, is_whole=is_whole)):
            return table
        depth_max = content.count("[") + content.count("{")
        is_small = depth_max * (depth_max + content.count(",")) < INDENTS_MAX
        if ending == "json" and "\n" not in content.strip() and is_small:
            content, is_formatted = msgspec.json.format(content), True
    lines = content.removesuffix("\n").split("\n")
    found = Preview(text.coloured(path, lines[:LINES_MAX]), is_formatted=is_formatted)
    if is_whole and len(lines) <= LINES_MAX:
        return found
    next_line = 0 if is_formatted or len(lines) == 1 else len(found.lines) + 1
    return found._replace(note="Only the beginning is shown.", next_line=next_line)


def _table(content: str, *, is_whole: bool) -> Preview | None:
    data = plain_text(content.encode(errors="surrogateescape"), is_start=False)
    above, rows = read_cells(data, ROWS_MAX + 1)
    is_cut = not is_whole or len(rows) > ROWS_MAX or any(len(row) > COLUMNS_MAX for row in rows)
    notes = (
        "The plain text has more lines above this table." if above.strip() else "",
        "" if is_utf8(data) else "This file is not UTF-8, so it is shown as Windows-1252.",
        "Only the beginning is shown." if is_cut else "",
    )
    table = [row[:COLUMNS_MAX] for row in rows[:ROWS_MAX]]
    note = " ".join(filter(None, notes))
    return Preview(tables=[table], is_formatted=True, note=note) if rows else None
