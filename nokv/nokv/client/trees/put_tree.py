"""`put_tree`: copy from this machine to the namespace."""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from pathlib import Path
from typing import Final, TypeAlias

from nokv.client.entries import file_type
from nokv.client.files import local_tree, small_file_packs
from nokv.client.files.damage import KnownDamage
from nokv.client.files.publish_plan import BATCH_LEVELS
from nokv.client.paths import Components, child, decode_name
from nokv.client.scratch import in_pages
from nokv.client.trees.listed_targets import ListedTargets
from nokv.client.trees.local_files import LocalFiles, attr_of
from nokv.client.trees.namespace_target import PARALLEL, IntoNamespace, Writer
from nokv.client.trees.outcomes import UNDECIDED, Item, Outcome, Report, item_list
from nokv.client.trees.overwrite_rules import Rules, decide, refuse_same_names
from nokv.client.trees.walk import OnStart, look_up
from nokv.errors import (
    NotFound,
    NotSupported,
    Remedy,
    quoted,
)
from nokv.objects.transfer.upload import Progress
from nokv.types.values import At, Attr, FileType

Locals: TypeAlias = "str | os.PathLike[str] | list[str] | list[Path]"
"""One local path, or several."""

LOOKUPS: Final = 64
"""Targets looked up in parallel."""

_TARGET: Final = attrgetter("target")


class PutTree(IntoNamespace):
    """Uploads trees. Small files share a pack and one change."""

    directory_hint = Remedy.RECURSE_OR_PUBLISH

    def __init__(
        self,
        fs: Writer,
        rules: Rules,
        report: Report,
        progress: Progress | None,
        *,
        keep_times: bool,
    ) -> None:
        super().__init__(LocalFiles(), fs, rules, report)
        self._progress = progress
        self._damage = KnownDamage(fs.core)
        # With the time of its upload, a copy would look newer than a file that was replaced since.
        self._how = {"if_absent": not rules.replace, "keep_times": keep_times or rules.update}

    async def run(
        self, sources: list[str], target: str, on_start: OnStart | None, *, parents: bool
    ) -> None:
        """Copy local paths to a new path, or into a directory."""
        refuse_same_names(sources)
        tree = self.rules.recursive and Path(sources[0]).is_dir()  # noqa: ASYNC240 - quick
        above = (target.rstrip("/") if tree else target).rpartition("/")[0]
        if parents and (parent := target if len(sources) > 1 else above):
            await self.fs.mkdir(parent, parents=True, exist_ok=True)
        await self.plan_at(sources, target, tree=tree)
        if self.rules.update or not self.rules.replace:
            planned, self.files, self.files_bytes = self.files, item_list(), 0
            for page in in_pages(planned):
                await self._keep_needed(page)
        self.start(on_start)
        batches = (batch for page in in_pages(self.files) for batch in _batches(page))
        await self.report.each_batch(batches, self._store, _TARGET, PARALLEL)

    async def _keep_needed(self, page: list[Item]) -> None:
        needed: set[str] = set()

        async def check(item: Item) -> None:
            if await self.is_needed(item, follow=True):
                needed.add(item.target)

        await self.report.each(page, check, _TARGET, LOOKUPS)
        for item in page:
            if item.target in needed:
                self.keep(item)

    async def repairs(self, item: Item, there: Attr) -> bool:
        """Compare by SHA-256 if the target is newer, because it may have other contents."""
        if (item.file_type, item.attr.size) != (FileType.REGULAR, there.size):
            return False
        file = At(there.view, there.inode)
        return await self._damage.affects(self.fs.core.options, file, there.size) and (
            item.attr.mtime_ns == there.mtime_ns
            or there.sha256 == await asyncio.to_thread(_sha256, item.source)
        )

    async def items(self, top: Item) -> AsyncIterator[Item]:
        """List everything first: through a mount, the copy may lie inside its source."""
        unread: list[tuple[Components, OSError]] = []
        found, walk = item_list(), local_tree.walk(top.source, unread.append)

        plain = str(Path(top.source, "_"))[:-1]  # as `add_file` writes the paths of files

        def paths(below: Components, mode: int = 0) -> tuple[str, str]:
            name = os.fsdecode(path := b"/".join(below))
            source = plain + name if stat.S_ISREG(mode) else child(top.source, name)
            return source, child(top.target, decode_name(path))

        items = (Item(*paths(at, one.st_mode), attr_of(one)) for at, one in walk)
        await asyncio.to_thread(found.extend, items)
        for below, error in unread:
            self.report.on_outcome(Outcome(*paths(below), FileType.DIRECTORY, "failed", error))
        yield top
        targets = ListedTargets(self.fs, top.target)
        for page in in_pages(found):
            await asyncio.sleep(0)  # the session needs its heartbeats
            listed = await targets.find(page) if self.rules.update else {}
            for item in page:
                there = listed.get(item.target)
                if there is None or not await self._skip(item, there):
                    yield item

    async def _skip(self, item: Item, there: Attr) -> bool:
        """Report an item whose listed target needs no change. Return whether it is one."""
        verdict = decide(item.attr, there, self.rules, is_local=False)
        try:
            if verdict in ("equal", "newer"):
                is_current = not await self.repairs(item, there)
            elif verdict == "write" and item.file_type == file_type(there) == FileType.SYMLINK:
                text = await self.source.readlink(item.source)
                is_current = text == await self.fs.readlink(item.target)
            else:
                is_current = verdict == "merge"
        except UNDECIDED:
            raise
        except OSError:  # the copy reports it for this item alone
            return False
        if is_current:
            self.report.add(item, verdict if verdict in ("equal", "newer") else "done")
        return is_current

    async def make_directory(self, item: Item) -> None:
        """Explain a missing parent."""
        with _needing_parents():
            await super().make_directory(item)

    async def add_file(self, item: Item) -> None:
        """Accept special files too, which `_store_one` refuses with its own advice."""
        self.keep(item._replace(source=str(Path(item.source))))

    async def _store(self, batch: Sequence[Item]) -> None:
        if len(batch) == 1:
            await self._store_one(batch[0])
            return
        try:
            await self.fs.put_files([(item.source, item.target) for item in batch], **self._how)
        except UNDECIDED:
            raise
        except OSError:  # nothing was stored: find out which files are refused
            await self.report.each(batch, self._store_one, _TARGET, PARALLEL)
            return
        if self._progress is not None:
            self._progress(sum(item.attr.size for item in batch))
        for item in batch:
            self.report.add(item, "done")

    async def _store_one(self, item: Item) -> None:
        if item.file_type != FileType.REGULAR:
            hint = f"to store what a command writes: COMMAND | nokv put - {quoted(item.target)}"
            message = f"{item.source} is not a regular file"
            raise NotSupported(message, hint=hint if item.is_named else "it was skipped")
        # Unlike `put_files`, `put_file` would follow a link.
        if (
            not item.is_named
            and self.rules.replace
            and not await self.is_needed(item, follow=False)
        ):
            return
        try:
            with _needing_parents():
                await self.fs.put_file(
                    item.source, item.target, progress=self._progress, **self._how
                )
        except NotFound as error:
            if await look_up(self.fs, item.target, follow=False):
                error.hint = "it is a symbolic link to nothing: remove it, or put to its target"
            raise
        self.report.add(item, "done")


def _sha256(path: str) -> bytes:
    with Path(path).open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


@contextmanager
def _needing_parents() -> Iterator[None]:
    try:
        yield
    except NotFound as error:
        error.hint = error.hint or Remedy.PUT_PARENTS
        raise


def _batches(files: list[Item]) -> list[list[Item]]:
    """Return the files that are stored together: those of a pack, or one."""
    batches: list[list[Item]] = []
    small: list[Item] = []
    for item in files:
        if (
            item.file_type == FileType.REGULAR
            and item.attr.size <= small_file_packs.PACKED_BYTES_MAX
        ):
            small.append(item)
        else:
            batches.append([item])
    depth = max((item.target.count("/") for item in small), default=0)
    count = min(small_file_packs.PACK_FILES_MAX, BATCH_LEVELS // (depth + 1) or 1)
    return [small[at : at + count] for at in range(0, len(small), count)] + batches
