"""The differences between two texts, by lines.

This is a patience diff. difflib alone takes minutes for a large lock file with many changes.
"""

from __future__ import annotations

import re
import time
from bisect import bisect
from collections import Counter
from collections.abc import Iterator, Sequence
from difflib import Match, SequenceMatcher
from typing import Final, NamedTuple

CONTEXT: Final = 3
"""Unchanged lines around a change."""

MATCH_S: Final = 10.0
"""Time to match the lines of one file."""

SEARCHED_LINES_MAX: Final = 1000
"""Lines in which difflib looks for a match, where no line is unique."""


class Hunk(NamedTuple):
    """Neighbouring changes with their context."""

    header: str
    parts: Sequence[tuple[str, int, int, int, int]]
    """The opcodes of difflib."""


def split_lines(text: str) -> list[str]:
    """Return lines with their ends. As in git, only a line feed ends a line."""
    return re.findall(r".*\n|.+", text)


def unified_hunks(old: str, new: str) -> str:
    """Return a unified diff without the two lines that name the files."""
    lines = _marked_lines(split_lines(old), split_lines(new))
    return "".join(
        one if one[-1] == "\n" else f"{one}\n\\ No newline at end of file\n" for one in lines
    )


def _marked_lines(a: list[str], b: list[str]) -> Iterator[str]:
    for hunk in hunks(a, b, MATCH_S):
        yield f"{hunk.header}\n"
        for tag, i, i_end, j, j_end in hunk.parts:
            yield from ((" " if tag == "equal" else "-") + line for line in a[i:i_end])
            yield from (f"+{line}" for line in b[j:j_end] if tag != "equal")


def hunks(old: list[str], new: list[str], limit_s: float) -> Iterator[Hunk]:
    """Yield the changes. After `limit_s`, the lines that are not matched yet count as replaced."""
    blocks = [Match(0, 0, 0)]
    for i, j, size in sorted(_matches(old, new, time.thread_time() + limit_s)):
        last = blocks[-1]
        if (last.a + last.size, last.b + last.size) == (i, j):
            blocks[-1] = Match(last.a, last.b, last.size + size)
        elif size:
            blocks.append(Match(i, j, size))

    class Matched(SequenceMatcher[str]):
        def get_matching_blocks(self) -> list[Match]:
            return [*blocks, Match(len(old), len(new), 0)]

    for parts in Matched().get_grouped_opcodes(CONTEXT):
        (_, i, _, j, _), (_, _, i_end, _, j_end) = parts[0], parts[-1]
        yield Hunk(f"@@ -{i + bool(old)},{i_end - i} +{j + bool(new)},{j_end - j} @@", parts)


def _matches(old: list[str], new: list[str], end_s: float) -> Iterator[tuple[int, int, int]]:
    """Yield both starts and the length of equal parts, in any order."""
    waiting = [(0, len(old), 0, len(new))]
    while waiting and time.thread_time() < end_s:
        i, i_end, j, j_end = waiting.pop()
        most = min(i_end - i, j_end - j)
        head = next((n for n in range(most) if old[i + n] != new[j + n]), most)
        most -= head
        tail = next((n for n in range(most) if old[i_end - n - 1] != new[j_end - n - 1]), most)
        yield i, j, head
        yield i_end - tail, j_end - tail, tail
        left, right, i_end, j_end = i + head, j + head, i_end - tail, j_end - tail
        if tail < most and (anchors := _anchors(old[left:i_end], new[right:j_end])):
            i, j = left, right
            for x, y in anchors:
                if i < left + x and j < right + y:
                    waiting.append((i, left + x, j, right + y))
                yield left + x, right + y, 1
                i, j = left + x + 1, right + y + 1
            waiting.append((i, i_end, j, j_end))


def _anchors(old: list[str], new: list[str]) -> list[tuple[int, int]]:
    """Return the positions of the most unique lines that keep their order; else of any match."""
    in_old, in_new = Counter(old), Counter(new)
    unique = {line: at for at, line in enumerate(new) if in_old[line] == in_new[line] == 1}
    if not unique:
        some = old[:SEARCHED_LINES_MAX], new[:SEARCHED_LINES_MAX]
        match = SequenceMatcher(None, *some, autojunk=False).find_longest_match()
        return [(match.a, match.b)] if match.size else []
    ends: list[int] = []
    links = {}
    for i, line in enumerate(old):
        if (j := unique.get(line, -1)) >= 0:
            length = bisect(ends, j)
            ends[length : length + 1] = [j]
            links[j] = i, ends[length - 1] if length else -1
    found, j = [], ends[-1]
    while j >= 0:
        found.append((links[j][0], j))
        j = links[j][1]
    return found[::-1]
