"""Read the three states of a fetch, and write its objects and refs."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterable, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import encode_name
from nokv.client.versions.diff import Difference
from nokv.client.versions.fetching.branch import Branch
from nokv.client.versions.fetching.local_folder import LocalFolder, Vanished
from nokv.client.versions.fetching.local_writer import LocalWriter
from nokv.client.versions.fetching.result import Fetched
from nokv.client.versions.fetching.stored_folder import StoredFolder
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import Checkout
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

_Files = Iterable[tuple[bytes, bytes | Path]]


class Fetch:
    """One fetch of the copy `name`. `core` speaks with its shard."""

    def __init__(self, core: Core, options: Options, name: str) -> None:
        self._core, self._options, self._name = core, options, name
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
        hint = f"get its files as a patch: nokv run --diff {self._name} --patch"
        return kind("copy {} cannot be fetched: {}", self._name, reason, hint=hint)

    def _locally(
        self, base: StoredFolder, copy: StoredFolder, checkout: Path, changed: set[bytes]
    ) -> Fetched:
        for _ in range(TRIES):
            with suppress(Vanished):
                return self._fetch(base, copy, LocalFolder(checkout), changed)
        message = "the repository in {} keeps changing"
        raise SourceChanged(message, str(checkout), hint="fetch again when git has finished")

    def _fetch(
        self,
        base: StoredFolder,
        copy: StoredFolder,
        original: StoredFolder | LocalFolder,
        changed: set[bytes],
    ) -> Fetched:
        git = original.below(b".git")
        sides = Sides(Checkout(base.below(b".git")), Checkout(copy.below(b".git")), Checkout(git))
        for label, one in ("the original", sides.target), ("it", sides.source):
            if not one.is_repository:
                raise self._refusal(f"{label} has no git repository in a directory .git")
        if reason := sides.unsupported(is_trusted=False):
            raise self._refusal(reason)
        branch = Branch(self._name, (base, copy, original), sides, changed)
        found, own = branch.report(), [one[5:] for one in changed if one.startswith(b".git/")]
        with tempfile.TemporaryDirectory(prefix="nokv-fetch-") as scratch:
            large = new_large_files(sides, [*filter(layout.is_large_file, own)])
            files = object_files(sides.source.folder, large, branch.transfer, Path(scratch, "file"))
            if isinstance(git, LocalFolder):
                _write_locally(branch, files, git.top)
            else:
                self._write(branch, files, git)
        stores = (one.removeprefix(b"modules/") for one in own if one.startswith(b"modules/"))
        modules = {one.partition(b"/objects/")[0] for one in stores if b"/objects/" in one}
        behind = naming("the commits of submodules remain in the copy", modules)
        return found._replace(warnings=(*found.warnings, *behind))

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


def _write_locally(branch: Branch, files: _Files, git: Path) -> None:
    with ExitStack() as stack:
        writer = LocalWriter(git, stack)
        for path, contents in files:
            writer.add(path, contents)
        for name, value in branch.kept.items():
            writer.set_ref(name, value, b"")
        if branch.tip != branch.old:
            writer.set_ref(branch.ref, branch.tip, branch.old)
