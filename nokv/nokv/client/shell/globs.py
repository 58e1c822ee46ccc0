"""Which paths a word of a command line means: patterns, and links that lead into a snapshot."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection
from typing import Final

from nokv.client.entries import matches
from nokv.client.reads import OnError, ReadHandle
from nokv.client.trees.walk import look_up
from nokv.errors import NokvError, UsageError
from nokv.types.limits import SYMLINK_HOPS_MAX

MATCHES_MAX: Final = 1 << 20
"""Maximum number of paths that one pattern may match."""


async def expand(fs: ReadHandle, path: str, onerror: OnError) -> list[str]:
    """Return the paths that match a pattern, or the path itself if it exists or is no pattern.

    Brackets alone do not make a pattern: a repeated `rm -f /log[1]` must not remove `/log1`.
    """
    if not re.match(r"/.*[*?]", path, re.DOTALL) or await look_up(fs, path, follow=False):
        return [path]
    found: list[str] = []
    async for one in fs.glob(await _literal_where_it_exists(fs, path), onerror=onerror):
        if len(found) == MATCHES_MAX:
            message = f"{path} matches more than {MATCHES_MAX} paths"
            raise UsageError(message, hint="use a narrower pattern")
        found.append(one)
    return found


async def matching(fs: ReadHandle, paths: Collection[str], pattern: str) -> list[str]:
    """Return the removed paths that a pattern matches, each directory before its contents.

    Return the pattern itself if it is such a path, or nothing matches.
    """
    pattern = posixpath.normpath(pattern)
    if not re.search(r"[*?]", pattern) or pattern in paths:
        return [pattern]
    escaped = await _literal_where_it_exists(fs, pattern)
    return sorted(path for path in paths if matches(escaped, path)) or [pattern]


async def _literal_where_it_exists(fs: ReadHandle, pattern: str) -> str:
    """Escape the directories at the start of a pattern that exist under these very names.

    Otherwise `/run[1]/*` would match the files of `/run1`.
    """
    literal = 0
    for name in re.finditer(r"[^/]*[*?[][^/]*(?=/)", pattern):
        if not await look_up(fs, pattern[: name.end()], follow=False):
            break
        literal = name.end()
    return re.sub(r"[*?[]", r"[\g<0>]", pattern[:literal]) + pattern[literal:]


async def enter(fs: ReadHandle, path: str, top: str) -> str:
    """Follow the links that lead a path into the directory `top` of a snapshot, if there are any.

    The snapshot does not have these links, so they count as they are now.
    """
    there = path
    for _ in range(SYMLINK_HOPS_MAX):
        if f"{there}/".startswith(f"{top.rstrip('/')}/"):
            return there
        names = there.split("/")
        for link in ("/".join(names[:end]) for end in range(2, len(names))):
            if text := await link_text(fs, link):
                target = posixpath.normpath(posixpath.join(posixpath.dirname(link), text))
                there = target + there.removeprefix(link)
                break
        else:
            break
    return path


async def link_text(fs: ReadHandle, path: str) -> str:
    """Return the target of a symbolic link; empty for anything else, and after any error."""
    try:
        return await fs.readlink(path)
    except NokvError:
        return ""
