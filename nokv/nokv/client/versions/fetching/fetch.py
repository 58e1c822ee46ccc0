"""Read the three states of a fetch, and write its objects and refs."""

from __future__ import annotations

import os
import posixpath
import tempfile
from collections.abc import AsyncIterable, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name, encode_name
from nokv.client.versions.diff import Difference
from nokv.client.versions.fetching.branch import Branch, Copy
from nokv.client.versions.fetching.local_folder import LocalFolder, Vanished
from nokv.client.versions.fetching.local_writer import LocalWriter
from nokv.client.versions.fetching.report import report
from nokv.client.versions.fetching.result import Fetched
from nokv.client.versions.fetching.stored_folder import StoredFolder
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import Checkout, resolve
from nokv.client.versions.git.user_settings import UserSettings
from nokv.client.versions.merging.repositories.commits import new_large_files, object_files
from nokv.client.versions.merging.repositories.following import Sides
from nokv.client.versions.merging.repositories.reading import Reading
from nokv.client.versions.merging.repositories.report import naming
from nokv.client.versions.merging.repositories.writing import Writer
from nokv.client.versions.trees import is_directory
from nokv.errors import InvalidArgument, NokvError, NotSupported, ResultTooLarge, SourceChanged
from nokv.types.values import At

TRIES: Final = 4
"""Attempts to read a local repository while git repacks it."""

_Original = StoredFolder | LocalFolder
_Files = Iterable[tuple[bytes, bytes | Path]]


class Fetch:
    """One fetch of a copy. `core` speaks with its shard. `local` is the original here."""

    def __init__(self, core: Core, options: Options, copy: Copy, local: Path | None) -> None:
        self._local = local
        self._core, self._options, self._copy = core, options, copy
        self._reading = Reading()

    async def run(
        self,
        states: Sequence[tuple[At, int]],
        changes: AsyncIterable[Difference],
        checkout: Path | None,
    ) -> Fetched:
        """Take the top and the version of the copy's beginning, the copy and the original.

        A local `checkout` takes the place of the last one.
        """
        changed: set[bytes] = set()
        async for one in changes:
            if one.kind != "M" or not is_directory(one.after):
                changed.update(map(encode_name, filter(None, (one.path, one.old_path))))
        base, copy, *rest = [
            StoredFolder(self._reading, self._core, self._options._replace(at_version=version), top)
            for top, version in states
        ]
        try:
            if checkout:
                return await self._reading.run(lambda: self._locally(base, copy, checkout, changed))
            return await self._reading.run(lambda: self._fetch(base, copy, rest[0], changed))
        except ValueError as error:
            raise self._refusal(str(error), InvalidArgument) from None
        except ResultTooLarge as error:
            raise self._refusal(error.message) from None

    def _refusal(self, reason: str, kind: type[NokvError] = NotSupported) -> NokvError:
        hint = f"get its files as a patch: nokv run --diff {self._copy.name} --patch"
        return kind("copy {} cannot be fetched: {}", self._copy.name, reason, hint=hint)

    def _locally(
        self, base: StoredFolder, copy: StoredFolder, checkout: Path, changed: set[bytes]
    ) -> Fetched:
        for _ in range(TRIES):
            with suppress(Vanished):
                return self._fetch(base, copy, LocalFolder(checkout), changed)
        message = "the repository in {} keeps changing"
        raise SourceChanged(message, str(checkout), hint="fetch again when git has finished")

    def _fetch(
        self, base: StoredFolder, copy: StoredFolder, original: _Original, changed: set[bytes]
    ) -> Fetched:
        """Fetch the repository, and its submodules that have new objects."""
        tops = base, copy, original
        warnings, behind, fetched = list[str](), set[bytes](), dict[bytes, bytes]()
        stores = [one for one in _below(b".git/modules", changed) if b"/objects/" in one]
        names = {one.partition(b"/objects/")[0].removesuffix(b"/lfs") for one in stores}
        for name in sorted(names, reverse=True):  # each before the one that contains it
            if work := _working_folder(original, git := b".git/modules/" + name):
                with suppress(NotSupported, ValueError):
                    inner = self._fetch_one(tops, work, git, changed, fetched)
                    texts = f"it has got {inner.ref} too; push that first", *inner.warnings
                    warnings += (f"submodule {decode_name(work)}: {text}" for text in texts)
                    first = resolve(Checkout(base.below(git)).refs)
                    fetched[work] = b"" if inner.commit.encode() == first else inner.commit.encode()
                    continue
            behind.add(name)
        warnings += naming("the commits of submodules remain in the copy", behind)
        worktrees = {one.partition(b"/")[0] for one in _below(b".git/worktrees", changed)}
        warnings += naming(
            "the uncommitted files of further worktrees remain in the copy", worktrees
        )
        found = self._fetch_one(tops, b"", b".git", changed, fetched)
        return found._replace(warnings=(*found.warnings, *warnings))

    def _fetch_one(
        self,
        tops: tuple[StoredFolder, StoredFolder, _Original],
        work: bytes,
        path: bytes,
        changed: set[bytes],
        submodules: dict[bytes, bytes],
    ) -> Fetched:
        """Fetch the repository at `path`, whose working files are at `work`."""
        base, copy, original = tops
        git = original.below(path)
        sides = Sides(Checkout(base.below(path)), Checkout(copy.below(path)), Checkout(git))
        for label, one in ("the original", sides.target), ("it", sides.source):
            if not one.is_repository:
                raise self._refusal(f"{label} has no git repository in a directory .git")
        if reason := sides.unsupported(is_trusted=False):
            raise self._refusal(reason)
        trees = (base.below(work), copy.below(work), original.below(work)) if work else tops
        links = {one: submodules[posixpath.join(work, one)] for one in _below(work, {*submodules})}
        local = self._local / os.fsdecode(work) if self._local else None
        settings = UserSettings(sides.target.config, local)
        named = self._copy._replace(branch="") if work else self._copy  # a submodule has its own
        branch = Branch(named, trees, sides, _below(work, changed), links, settings)
        found, own = report(branch), _below(path, changed)
        with tempfile.TemporaryDirectory(prefix="nokv-fetch-") as scratch:
            large = new_large_files(sides, [*filter(layout.is_large_file, own)])
            files = object_files(sides.source.folder, large, branch.transfer, Path(scratch, "file"))
            if isinstance(git, LocalFolder):
                _write_locally(branch, files, git.top)
            else:
                self._write(branch, files, git)
        return found

    def _write(self, branch: Branch, files: _Files, git: StoredFolder) -> None:
        """Write the objects before the refs, and keep the previous tip before it is replaced."""
        nodes, wait = git.find([b"objects", branch.ref]), self._reading.wait
        writer = Writer(self._core, self._options, nodes[b"objects"], {b"": git.addresses[b""]})
        for path, contents in files:
            wait(writer.add(path, contents))
        for name, value in branch.kept.items():
            wait(writer.add(name, value + b"\n"))
        if branch.tip != branch.old:
            wait(writer.replace(branch.ref, branch.tip + b"\n", nodes.get(branch.ref)))


def _below(folder: bytes, paths: set[bytes]) -> set[bytes]:
    prefix = posixpath.join(folder, b"")
    return {one.removeprefix(prefix) for one in paths if one.startswith(prefix)}


def _working_folder(original: _Original, git: bytes) -> bytes:
    """Return where the original has checked a submodule out; empty if it has not."""
    with suppress(KeyError):
        named = Checkout(original.below(git)).config.get((b"core",), b"worktree")
        if original.find([path := posixpath.normpath(posixpath.join(git, named))]):
            return path
    return b""


def _write_locally(branch: Branch, files: _Files, git: Path) -> None:
    with ExitStack() as stack:
        writer = LocalWriter(git, stack)
        for path, contents in files:
            writer.add(path, contents)
        for name, value in branch.kept.items():
            writer.set_ref(name, value, b"")
        if branch.tip != branch.old:
            writer.set_ref(branch.ref, branch.tip, branch.old)
