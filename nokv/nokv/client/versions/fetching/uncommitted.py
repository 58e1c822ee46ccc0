"""Make the tree that `git add` would, of only the paths that a copy has changed."""

from __future__ import annotations

import stat
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from dulwich.objects import S_IFGITLINK, S_ISGITLINK, ObjectID, Tree

from nokv.client.versions.fetching.stored_folder import StoredFolder, Trees
from nokv.client.versions.git.checkout import Checkout, resolve
from nokv.client.versions.git.folder import Folder, is_directory, is_file
from nokv.client.versions.git.history import History
from nokv.client.versions.git.objects import BLOB, OBJECT_BYTES_MAX, TREE, Raw
from nokv.client.versions.git.path_rules import Attributes, PathRules, prefixes
from nokv.client.versions.git.transfer import Transfer
from nokv.client.versions.git.user_settings import UserSettings
from nokv.client.versions.merging.repositories.following import Sides
from nokv.types.merges import Node

_FILTERS: Final = (b"filter", b"working-tree-encoding", b"ident")
_SKIP_WORKTREE: Final = 0x40
_ASSUME_UNCHANGED: Final = 0x80
_GIT_BITS: Final = 0o170100
"""Of a mode: the type, and whether it is a program."""
_CONTROLS: Final = bytes({*range(32), 127} - set(b"\b\t\n\f\r\x1b"))
"""The bytes that git counts as not printable."""
_TOGETHER: Final = 64
_SMALL_BYTES: Final = 256 * 1024

_Entry = tuple[int, bytes]
"""A mode and an id."""


class Uncommitted:
    """The working files of a copy. It runs no filter of git, and blocks.

    Args:
        trees: the copy when it began, the copy now, and the original.
        sides: their repositories.
    """

    def __init__(
        self,
        trees: Trees,
        sides: Sides,
        settings: UserSettings,
        transfer: Transfer,
    ) -> None:
        self.left_out: dict[str, set[bytes]] = defaultdict(set)
        """A reason -> the changed paths that remain only in the copy."""
        self._base, self._copy, _ = trees
        self._first = sides.base
        self._settings, self._transfer = settings, transfer
        self._rules = [*map(self._rules_of, trees, sides, strict=False)]
        tracked = [{entry[0] for entry in one.index.entries} for one in sides]
        self._skipped = _skipped(sides.source)
        entries = sides.base.index.entries | sides.source.index.entries
        self._assumed = {one[0] for one in entries if one[3][0] & _ASSUME_UNCHANGED}
        dropped = (one for one in tracked[0] - tracked[1] if tracked[1].isdisjoint(prefixes(one)))
        self._untracked = {*filter(self._rules[1].ignores, dropped)}
        """As after `git rm --cached`. Git would not add them again."""
        self._ours, self._theirs = (
            files.union(*map(prefixes, files)) for files in (tracked[0] | tracked[2], tracked[1])
        )
        self._directories: dict[bytes, dict[bytes, _Entry]] = {}
        """The entries of the new tree, by the prefix of their paths."""

    def _rules_of(self, tree: Folder, side: Checkout) -> PathRules:
        """Return the rules of a tree. As in git, those that a sparse checkout omits count too."""
        skipped = _skipped(side)

        def read(path: bytes, limit: int) -> bytes:
            if path in skipped and not tree.find([path]):
                return self._transfer.parsed(skipped[path].hex().encode()).as_raw_string()[:limit]
            return tree.read(path, limit)

        return PathRules(read, self._settings.ignores, self._settings.attributes)

    def is_ignored(self, path: bytes) -> bool:
        """Return whether the original ignores a path, or did so when the copy began."""
        return path not in self._ours and any(one.ignores(path) for one in self._rules[::2])

    def uncommitted_at_start(self, history: History, paths: set[bytes]) -> list[bytes]:
        """Return those of the paths whose first working files differed from the first commit."""
        wanted = sorted(paths - _skipped(self._first).keys())
        committed, found = history.file_ids(resolve(self._first.refs), wanted), []
        for first in range(0, len(wanted), _TOGETHER):
            self._base.read_many(some := wanted[first : first + _TOGETHER], _SMALL_BYTES)
            found += [path for path in some if self._differed(path, committed.get(path))]
        return found

    def _differed(self, path: bytes, committed: bytes | None) -> bool:
        """Return False also for a file that only a filter could compare."""
        node = self._base.find([path]).get(path)
        if node is None or is_directory(node):
            return committed is not None
        if committed is None:
            return True
        attributes = self._rules[0].attributes(path)
        if node.size > OBJECT_BYTES_MAX or any(attributes.get(name) for name in _FILTERS):
            return False
        if stat.S_ISLNK(node.mode):
            data = self._base.read_link(path)
        else:
            data = self._base.read(path, OBJECT_BYTES_MAX)
        forms = data, data.replace(b"\r\n", b"\n")
        return all(Raw(BLOB, form).id(self._first.form) != committed for form in forms)

    def tree(
        self,
        committed: bytes,
        changed: set[bytes],
        in_commits: set[bytes],
        submodules: dict[bytes, bytes],
    ) -> bytes:
        """Return the id of a committed tree with the working files at and below `changed`.

        A file that was only rewritten may hold the owner's uncommitted work, so it is left out.
        But one `in_commits` of the copy may have got its first contents back.
        `submodules` has their new commits, or nothing for one that remains as it is.
        """
        self._directories = {b"": self._entries(committed)}
        tops = sorted(changed | in_commits)
        paths = sorted({*self._files(self._base, tops), *self._files(self._copy, tops)})
        nodes = self._copy.find(paths)
        for first in range(0, len(paths), _TOGETHER):
            self._copy.read_many(some := paths[first : first + _TOGETHER], _SMALL_BYTES)
            for path in some:
                if path not in in_commits and self._is_unchanged(path):
                    continue
                if path in self._skipped:
                    if path in nodes:
                        self.left_out["git skips their working files"].add(path)
                elif path in self._assumed:
                    self.left_out["git assumes that they are unchanged"].add(path)
                else:
                    self._stage(path, nodes.get(path))
        for path in self._untracked:
            self._stage(path, None)
        for path, commit in submodules.items():
            entries, name = self._directory(path, creates=False)
            if commit and name in entries and S_ISGITLINK(entries[name][0]):
                entries[name] = S_IFGITLINK, commit
        for prefix in sorted(self._directories, reverse=True)[:-1]:  # each before its parent
            above, slash, name = prefix[:-1].rpartition(b"/")
            entries, parent = self._directories[prefix], self._directories[above + slash]
            if name in parent and not stat.S_ISDIR(parent[name][0]):
                continue
            parent.pop(name, None)
            if entries:
                parent[name] = stat.S_IFDIR, self._store(entries)
        return self._store(self._directories[b""])

    def _is_unchanged(self, path: bytes) -> bool:
        trees = self._base, self._copy
        old, new = (one.find([path]).get(path) for one in trees)
        if not (old and new) or old.size != new.size or (old.mode ^ new.mode) & _GIT_BITS:
            return False
        if stat.S_ISLNK(new.mode):
            return self._base.read_link(path) == self._copy.read_link(path)
        is_readable = is_file(new) and new.size <= OBJECT_BYTES_MAX
        return is_readable and len({one.read(path, OBJECT_BYTES_MAX) for one in trees}) == 1

    def _files(self, tree: StoredFolder, level: list[bytes]) -> Iterator[bytes]:
        """Yield the paths at and below these ones that are no directories, and that count."""
        seen: set[bytes] = set()
        while level := [one for one in level if one not in seen and self._is_reached(one)]:
            seen.update(level)
            folders = {path for path, node in tree.find(level).items() if is_directory(node)}
            yield from (one for one in level if one not in folders and self._counts(one))
            level = [*tree.listing(one for one in folders if self._counts(one + b"/"))]

    def _is_reached(self, path: bytes) -> bool:
        return b".git" not in path.lower().split(b"/") and all(
            map(self._counts, prefixes(path)[1:])
        )

    def _counts(self, path: bytes) -> bool:
        """Return whether a path belongs into the commit. That of a directory ends with a slash."""
        if (path.endswith(b"/") and path in self._skipped) or self.is_ignored(path):
            return False
        if path in self._theirs:
            return True
        if path not in self._ours and self._rules[1].ignores(path):
            self.left_out["only the copy ignores them"].add(path)
        elif path.endswith(b"/") and self._copy.find([path + b".git"]):
            self.left_out["they are other repositories"].add(path)
        else:
            return True
        return False

    def _directory(self, path: bytes, *, creates: bool) -> tuple[dict[bytes, _Entry], bytes]:
        """Return the new entries around a path, and its name. `creates` removes files above it."""
        entries, (*above, name) = self._directories[b""], path.split(b"/")
        for prefix, one in zip(prefixes(path)[1:], above, strict=True):
            mode, tree = entries.get(one, (0, b""))
            if prefix not in self._directories:
                self._directories[prefix] = self._entries(tree if stat.S_ISDIR(mode) else b"")
            if creates and not stat.S_ISDIR(mode):
                entries.pop(one, None)
            entries = self._directories[prefix]
        return entries, name

    def _stage(self, path: bytes, node: Node | None) -> None:
        entries, name = self._directory(path, creates=node is not None)
        old = entries.get(name, (0, b""))
        if node is None or (
            is_directory(node) and not (stat.S_ISDIR(old[0]) or S_ISGITLINK(old[0]))
        ):
            if not stat.S_ISDIR(old[0]):  # its files are staged one by one
                entries.pop(name, None)
        elif stat.S_ISLNK(node.mode):
            entries[name] = stat.S_IFLNK, self._transfer.add(Raw(BLOB, self._copy.read_link(path)))
        elif is_file(node) and (data := self._contents(path, node, old)) is not None:
            is_program = (node.mode if self._settings.has_modes else old[0]) & stat.S_IXUSR
            entries[name] = (
                0o100755 if is_program else 0o100644,
                self._transfer.add(Raw(BLOB, data)),
            )

    def _contents(self, path: bytes, node: Node, old: _Entry) -> bytes | None:
        """Return what git would store for a file; None if it is left out."""
        theirs, ours = (one.attributes(path) for one in self._rules[1:])
        if any(one.get(name) for one in (theirs, ours) for name in _FILTERS):
            self.left_out["they need a filter such as git-lfs, so commit them there"].add(path)
            return None
        if node.size > OBJECT_BYTES_MAX:
            self.left_out["they are too large"].add(path)
            return None
        data = self._copy.read(path, OBJECT_BYTES_MAX)
        text = _text_rule(theirs, converts_lines=self._settings.converts_lines)
        if not text or b"\r\n" not in data:
            return data
        if text == b"auto" and (_is_binary(data) or self._has_crlf(old)):
            return data
        return data.replace(b"\r\n", b"\n")

    def _has_crlf(self, entry: _Entry) -> bool:
        if not stat.S_ISREG(entry[0]):
            return False
        data = self._transfer.parsed(entry[1]).as_raw_string()
        return b"\r\n" in data and not _is_binary(data)

    def _entries(self, name: bytes) -> dict[bytes, _Entry]:
        found = self._transfer.parsed(name) if name else Tree()
        if not isinstance(found, Tree):
            raise ValueError(f"object {name.decode()} is not a tree")
        return {one.path: (one.mode, one.sha) for one in found.iteritems()}

    def _store(self, entries: dict[bytes, _Entry]) -> bytes:
        tree = Tree()
        for name, (mode, value) in entries.items():
            tree.add(name, mode, ObjectID(value))
        return self._transfer.add(Raw(TREE, tree.as_raw_string()))


def _text_rule(attributes: Attributes, *, converts_lines: bool) -> bytes | bool:
    """Return whether git converts line endings; `auto` if that depends on the contents."""
    for name in b"text", b"crlf":
        if (value := attributes.get(name)) in (True, False, b"auto", b"input"):
            return value or False
    if attributes.get(b"eol") in (b"lf", b"crlf"):
        return True
    return b"auto" if converts_lines else False


def _is_binary(data: bytes) -> bool:
    """Guess as git does before it converts line endings."""
    if b"\0" in data or data.count(b"\r") > data.count(b"\r\n"):
        return True
    data = data.removesuffix(b"\x1a")  # DOS ends a text with it
    rest = data.translate(None, _CONTROLS)
    printable = len(rest) - rest.count(b"\r") - rest.count(b"\n")
    return printable // 128 < len(data) - len(rest)


def _skipped(side: Checkout) -> dict[bytes, bytes]:
    """Return the paths whose working files git disregards, as in a sparse checkout, with ids."""
    flags = ((one[0], one[1], one[3][2:]) for one in side.index.entries)
    return {path: name for path, name, more in flags if more and more[0] & _SKIP_WORKTREE}
