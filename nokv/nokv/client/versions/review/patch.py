"""Changes as a patch that `git apply` accepts. Git knows only files and links, by their paths."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

from nokv.client.paths import decode_name, encode_name
from nokv.client.versions.diff import ROWS_MAX, Difference
from nokv.client.versions.git.layout import is_setting_of_tree
from nokv.client.versions.review.lines import unified_hunks
from nokv.client.versions.trees import COMPARED_BYTES_MAX, Tree, ancestors, is_directory
from nokv.errors import Remedy, ResultTooLarge
from nokv.types.diffs import Seen
from nokv.types.display import is_visible, size
from nokv.types.values import FileType

_OF_GIT: Final = re.compile(r"(?is)(?:.*?[/\\])??(?:\.git|git~1)[. ]*(?=[/\\:]|\Z)")
"""The beginning of a path that git refuses, because some filesystem would read it as `.git`."""


class Omitted(NamedTuple):
    """A change, or a part of one, that a patch cannot have."""

    path: str
    reason: str


class _NoText(Exception):
    """The argument is the reason."""


async def patch(
    changes: Sequence[Difference], old: Tree, new: Tree
) -> AsyncIterator[str | Omitted]:
    """Yield the patch of each file for the rows of `fs.diff`, in their order.

    Bytes that are not UTF-8 are surrogates. Raises GenerationMismatch if a file changes meanwhile.
    """
    before, after, paths = await _by_path(changes, old, new)
    of_git = {path: found[0] for path in paths if (found := _OF_GIT.match(path))}
    for path in dict.fromkeys(of_git.values()):
        yield Omitted(path, "git's own files")
    for path in _files(after, {}):
        if is_setting_of_tree(encode_name(path)):
            yield Omitted(path, "a hook or config of git")
    files = _Files(old, new, _files(before, of_git), _files(after, of_git))
    filled = {above for path in paths for above in ancestors(path)}
    for path in paths:
        if path in of_git or path in files.moved:
            continue
        was, now = before.get(files.origins.get(path, path)), after.get(path)
        if is_directory(was) != is_directory(now) and path not in filled:
            yield Omitted(path, "an empty directory")
        try:
            yield await files.patch(path)
            if now and (labels := await _other_changes(old, new, was, now)):
                yield Omitted(path, ", ".join(labels))
        except _NoText as error:
            yield Omitted(path, str(error))
        except PermissionError:
            yield Omitted(path, "you may not read it")


async def _by_path(
    changes: Sequence[Difference], old: Tree, new: Tree
) -> tuple[dict[str, Seen], dict[str, Seen], list[str]]:
    """Return both states of the changed paths, and their order. Expand renamed directories."""
    before, after, paths = dict[str, Seen](), dict[str, Seen](), dict[str, None]()
    renamed = {one.path for one in changes if one.kind == "R" and is_directory(one.after)}
    for one in changes:
        if one.kind in "MT" and renamed.intersection(ancestors(one.path)):
            continue  # the row lacks its old path, which the walk finds
        for tree, found, path, seen in (
            (old, before, one.old_path or one.path, one.before),
            (new, after, one.path, one.after),
        ):
            if seen:
                found[path], paths[path] = seen, None
            if seen and one.kind == "R" and is_directory(seen):
                async for below, inner in tree.walk(path, seen):
                    found[below], paths[below] = inner, None
                    if len(found) > ROWS_MAX:
                        message = f"there are more than {ROWS_MAX} changes"
                        raise ResultTooLarge(message, hint=Remedy.COMPARE_LESS)
    return before, after, list(paths)


def _files(entries: dict[str, Seen], of_git: dict[str, str]) -> dict[str, Seen]:
    return {path: one for path, one in entries.items() if not (is_directory(one) or path in of_git)}


class _Files:
    """The changed entries, without directories."""

    def __init__(
        self, old: Tree, new: Tree, before: dict[str, Seen], after: dict[str, Seen]
    ) -> None:
        self._old, self._new, self._before, self._after = old, new, before, after
        self._in_the_way = defaultdict[str, list[str]](list)
        """New path -> the old files above or below it, which the patch must remove."""
        for path in after:
            self._in_the_way[path] += before.keys() & ancestors(path)
        for path in before:
            for above in after.keys() & ancestors(path):
                self._in_the_way[above].append(path)
        used = {*after, *(one for some in self._in_the_way.values() for one in some)}
        gone = {one.inode: path for path, one in before.items() if path not in used}
        self.origins = {
            path: gone.pop(one.inode)
            for path, one in after.items()
            if one.inode in gone and path not in before and one.file_type == FileType.REGULAR
        }
        """New path -> old path. Only free names count, because git mistakes swaps and chains."""
        self.moved = set(self.origins.values())

    async def patch(self, path: str) -> str:
        """Return the patch that ends at a path. Raises _NoText."""
        origin = self.origins.get(path, path)
        was, now = self._before.get(origin), self._after.get(path)
        try:
            for other in self._in_the_way[path]:
                await _text(self._old, self._before[other])
        except _NoText:
            raise _NoText(f"it replaces {other}, which is no text") from None
        if (
            was
            and now
            and was.generation
            and was.generation == now.generation
            and (was.inode == now.inode)
        ):
            return _section(origin, path, was, now, "", "")
        a, b = await _text(self._old, was), await _text(self._new, now)
        if was and now and was.file_type != now.file_type:
            return _section(path, path, was, None, a, "") + _section(path, path, None, now, "", b)
        return _section(origin, path, was, now, a, b)


async def _text(tree: Tree, seen: Seen | None) -> str:
    if seen and seen.file_type not in {FileType.REGULAR, FileType.SYMLINK}:
        raise _NoText("a device, a socket or a pipe")
    data = await tree.read(seen) if seen else b""
    if data is None:
        raise _NoText(f"larger than {size(COMPARED_BYTES_MAX)}")
    if b"\0" in data:
        raise _NoText("binary contents")
    return decode_name(data)


async def _other_changes(old: Tree, new: Tree, was: Seen | None, now: Seen) -> list[str]:
    """Return the changed attributes that git does not know."""
    was = was if was and was.file_type == now.file_type else None
    a, b = await old.attributes(was) if was else {}, await new.attributes(now)
    found = [label for label in a | b if a.get(label) != b.get(label)]
    bits = (was.mode ^ now.mode) if was else now.mode & 0o7000
    if bits & ~0o111 or (bits and (is_directory(now) or not bits & 0o100)):
        found.append(f"Mode {now.mode:o}")
    if was and (was.uid, was.gid) != (now.uid, now.gid):
        found.append(f"Owner {now.uid}:{now.gid}")
    return found


def _section(origin: str, path: str, was: Seen | None, now: Seen | None, a: str, b: str) -> str:
    left, right, lines = _quoted(f"a/{origin}"), _quoted(f"b/{path}"), []
    if was and now and _mode(was) != _mode(now):
        lines += [f"old mode {_mode(was)}\n", f"new mode {_mode(now)}\n"]
    elif now and not was:
        lines.append(f"new file mode {_mode(now)}\n")
    elif was and not now:
        lines.append(f"deleted file mode {_mode(was)}\n")
    if origin != path:
        lines += [f"rename from {_quoted(origin)}\n", f"rename to {_quoted(path)}\n"]
    if a != b:
        lines += [f"--- {left if was else '/dev/null'}\n", f"+++ {right if now else '/dev/null'}\n"]
        lines.append(unified_hunks(a, b))
    return "".join([f"diff --git {left} {right}\n", *lines]) if lines else ""


def _mode(seen: Seen) -> str:
    if seen.file_type == FileType.SYMLINK:
        return "120000"
    return "100755" if seen.mode & 0o100 else "100644"


def _quoted(path: str) -> str:
    """Return a path as git reads it in a header."""
    text = re.sub(r'["\\]', r"\\\g<0>", path)
    if not is_visible(text):
        text = "".join(chr(b) if 32 <= b < 127 else f"\\{b:03o}" for b in encode_name(text))
    return path if text == path and " " not in path else f'"{text}"'
