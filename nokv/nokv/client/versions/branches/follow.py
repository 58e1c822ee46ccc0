"""Give a copy the new objects and refs of its checkout.

A command may have put anything into the copy's `.git`. So git runs only in the checkout, and the
copy is read and written by inode, without following a link.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from dulwich.objects import ShaFile

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.versions.branches.result import Followed
from nokv.client.versions.fetching.branch import work_ref
from nokv.client.versions.fetching.local_folder import LocalFolder, Vanished
from nokv.client.versions.fetching.reviews import reviewed_refs, short_name
from nokv.client.versions.fetching.stored_folder import StoredFolder
from nokv.client.versions.git import given_refs, layout
from nokv.client.versions.git.checkout import HEAD, REFS_BYTES_MAX, Checkout, resolve
from nokv.client.versions.git.folder import is_file
from nokv.client.versions.git.history import History
from nokv.client.versions.git.objects import Objects
from nokv.client.versions.git.own_repository import OwnRepository
from nokv.client.versions.git.path_rules import prefixes
from nokv.client.versions.merging.repositories.reading import Reading
from nokv.client.versions.merging.repositories.writing import Writer
from nokv.errors import (
    AlreadyExists,
    GenerationMismatch,
    IsADirectory,
    NotADirectory,
    NotFound,
    NotSupported,
)
from nokv.types.values import At

_IN_THE_WAY: Final = (AlreadyExists, GenerationMismatch, IsADirectory, NotADirectory, NotFound)


class Follow:
    """One update of the copy `name`, which is on `branch`. `core` speaks with its shard."""

    def __init__(self, core: Core, options: Options, name: str, branch: str, top: Path) -> None:
        self._core, self._options = core, options
        self._name, self._branch = name, os.fsencode(branch)
        self._own, self._reading = OwnRepository(top), Reading()

    async def run(self, copy: At, version: int) -> Followed:
        """Take the top of the copy, and a pinned version of it. Raises NotSupported for damage."""
        options = self._options._replace(at_version=version)
        folder = StoredFolder(self._reading, self._core, options, copy)
        try:
            return await self._reading.run(lambda: self._follow(folder.below(b".git")))
        except ValueError as error:
            hint = f"go back to an earlier state: nokv run --rewind {self._name}"
            message = "the repository of copy {} is damaged: {}"
            raise NotSupported(message, self._name, str(error), hint=hint) from None

    def _follow(self, git: StoredFolder) -> Followed:
        copy = Checkout(git)
        if not copy.is_repository:
            raise ValueError("there is none in a directory .git")
        owned = self._own.refs()
        wanted = given_refs.to_give(owned, self._branch)
        given = given_refs.decode(git.read(given_refs.FILE, REFS_BYTES_MAX))
        news = {name: value for name, value in wanted.items() if value != given.get(name)}
        equal = {name for name, value in news.items() if copy.refs.get(name) == value}
        movable = {name: news[name] for name in _movable(copy, news.keys() - equal, given)}
        objects = git.find([b"objects"])[b"objects"]
        writer = Writer(self._core, self._options, objects, {b"": git.addresses[b""]})
        if movable:
            self._add_objects(writer, git, copy, set(movable.values()))
        moved = [name for name in movable if self._put(writer, git, name, movable[name] + b"\n")]
        if arrived := {name: news[name] for name in (*equal, *moved)}:
            self._put(writer, git, given_refs.FILE, given_refs.encode(given | arrived))
        left = sorted(news.keys() - arrived.keys())
        reviewed = self._reviewed(copy, owned)
        return Followed(*(tuple(map(short_name, refs)) for refs in (moved, left, reviewed)))

    def _add_objects(
        self, writer: Writer, git: StoredFolder, copy: Checkout, tips: set[bytes]
    ) -> None:
        """Add what `git fetch` and `git lfs fetch` would, before any ref leads there."""
        local = self._own.top / ".git"
        large = [bytes(one.relative_to(local)) for one in local.glob("lfs/objects/*/*/*")]
        for path in set(filter(layout.is_large_file, large)) - git.find(large).keys():
            self._reading.wait(writer.add(path, local / os.fsdecode(path)))
        with tempfile.TemporaryDirectory(prefix="nokv-follow-") as scratch:
            for path, file in self._packed(tips, copy.refs.values(), Path(scratch)):
                self._reading.wait(writer.add(path, file))
        with suppress(FileNotFoundError):
            roots = set((local / "shallow").read_bytes().split())
            if not roots <= copy.shallow:
                self._put(writer, git, b"shallow", b"\n".join([*sorted(roots | copy.shallow), b""]))

    def _packed(
        self, tips: set[bytes], known: Iterable[bytes], scratch: Path
    ) -> Iterator[tuple[bytes, Path]]:
        """Yield a pack and its index, with the objects that `tips` have and `known` lack."""
        ids = b"".join(value + b"\n" for value in set(known) if not value.startswith(b"ref: "))
        rows = self._own.run("cat-file", "--batch-check", given=ids).splitlines()
        common = [b"^" + row.split()[0] for row in rows if not row.endswith(b" missing")]
        with (pack := scratch / "new.pack").open("w+b") as file:
            words = "pack-objects", "--revs", "--stdout", "--delta-base-offset", "--quiet"
            self._own.run(*words, given=b"\n".join([*tips, *common, b""]), into=file)
            file.seek(8)
            if not int.from_bytes(file.read(4)):  # the number of objects
                return
        name = b"objects/pack/pack-" + self._own.run("index-pack", str(pack)).strip()
        yield name + b".pack", pack
        yield name + b".idx", pack.with_suffix(".idx")

    def _put(self, writer: Writer, git: StoredFolder, path: bytes, contents: bytes) -> bool:
        """Write a file, unless it has changed since it was read. Return whether it did."""
        found = git.find([path, path + b".lock"])
        old = found.pop(path, None)
        if found or not (old is None or is_file(old)):
            return False
        try:
            self._reading.wait(writer.replace(path, contents, old))
        except _IN_THE_WAY:
            return False
        return True

    def _reviewed(self, copy: Checkout, owned: dict[bytes, bytes]) -> list[bytes]:
        """Return the names in the copy of the refs with the commits of reviewers."""
        ours = Objects(LocalFolder(self._own.top / ".git"), copy.form)
        theirs = Objects(copy.folder, copy.form)

        def parsed(name: bytes) -> ShaFile:
            return (theirs if ours.lacking([name]) else ours).read(name).parsed(copy.form)

        own_ref, refs = b"refs/heads/" + self._branch, []
        tip = resolve(copy.refs, own_ref) or resolve(copy.refs)
        with suppress(Vanished):  # git is repacking, and the next start reports them
            refs = reviewed_refs(History(parsed), owned, self._branch, work_ref(self._name), tip)
        return [given_refs.REVIEWED if name == own_ref else name for name in refs]


def _movable(copy: Checkout, names: set[bytes], given: dict[bytes, bytes]) -> list[bytes]:
    """Return the refs that are where the last start has put them, and that nothing uses."""
    busy = {copy.refs[HEAD].removeprefix(b"ref: "), *copy.busy_branches()}
    # A packed ref has no file that would keep a ref below or above it from being written.
    folders = {folder for name in copy.refs for folder in prefixes(name)}
    found = []
    for name in sorted(names - busy):
        is_below_ref = any(folder[:-1] in copy.refs for folder in prefixes(name))
        if copy.refs.get(name) == given.get(name) and not (is_below_ref or name + b"/" in folders):
            found.append(name)
    return found
