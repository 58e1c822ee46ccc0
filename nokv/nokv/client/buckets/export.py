"""`export_tree`: write a directory to a bucket as plain objects (docs/guides/export.md)."""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing, closing
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client.buckets.export_manifest import (
    FOLDER,
    Manifest,
    Row,
    Table,
    object_row,
)
from nokv.client.buckets.export_overlap import refuse_overlap
from nokv.client.buckets.export_results import Exported, ExportResult, OnExported
from nokv.client.buckets.export_tree import FILLED, Tree, Versions, folders_of, tree_at
from nokv.client.buckets.s3_urls import own_place
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name
from nokv.client.scratch import open_scratch, scratch_errors
from nokv.client.trees.outcomes import concerns_all
from nokv.client.trees.walk import OnStart
from nokv.concurrency.tasks import all_or_none, in_parallel
from nokv.errors import (
    AlreadyExists,
    NokvError,
    NotFound,
    NotPermitted,
    NotSupported,
    ObjectStoreFull,
    VersionNotPinned,
)
from nokv.objects.external.export_target import PART_BYTES, TargetBucket
from nokv.objects.external.listing import Lister
from nokv.objects.transfer.upload import Progress
from nokv.progress import report_step
from nokv.types.limits import BLOCK_BYTES
from nokv.types.sources import Source

SAVE_BYTES: Final = 256 * 1024 * 1024
"""The manifest is saved after so many bytes, so that a killed run need not send them again."""

_FATAL: Final = (ObjectStoreFull, VersionNotPinned)
_DELETE: Final = "an export with --delete removes it, if no other file fails"


class Wishes(NamedTuple):
    """The arguments of `export_tree`."""

    at: str | None
    delete: bool
    allow_empty: bool
    force: bool
    dry_run: bool
    on_start: OnStart | None
    progress: Progress | None
    on_outcome: OnExported | None
    kms_key: str = ""


async def export(
    fs: Versions, options: Options, path: bytes, target: Source, wishes: Wishes
) -> ExportResult:
    """Make the target show a directory; see `AsyncClient.export_tree`."""
    core = fs.core
    await refuse_overlap(core, target)
    lister = await asyncio.to_thread(Lister, target)
    await asyncio.to_thread(next, lister.pages(versions=False))  # fail early, and find the region
    target, run = replace(target, region=lister.region), os.urandom(8).hex()
    policy, parallel = core.storage.retries, core.config.parallel
    own, kms_key = own_place(core.volume), wishes.kms_key
    if not kms_key and own and own._replace(prefix="").overlaps(target.place):
        kms_key = (await core.read_volume()).kms_key or ""
    bucket = await asyncio.to_thread(
        TargetBucket, target, lister.settings, run, policy, parallel, kms_key
    )
    with closing(bucket), scratch_errors(), closing(open_scratch()) as database:
        async with tree_at(fs, options, decode_name(path), wishes.at, database) as tree:
            work = _Export(core, tree, bucket, database, run, wishes)
            await tree.walk(target.place, work.report, force=wishes.force)
            return await work.run(lister)


class _Export:
    """One run."""

    def __init__(
        self,
        core: Core,
        tree: Tree,
        bucket: TargetBucket,
        database: sqlite3.Connection,
        run: str,
        wishes: Wishes,
    ) -> None:
        self._core, self._tree, self._bucket = core, tree, bucket
        self._run, self._wishes = run, wishes
        self._progress = wishes.progress or (lambda _: None)
        self._wanted = tree.wanted
        self._listed = Table(database, "listed")
        self._missing = Table(database, "missing")
        """The keys to write, each with the ETag of its previous object."""
        self._blocked = Table(database, "blocked")
        """The keys that can be written only after a deletion."""
        self._manifest = Manifest(database, bucket, run)
        self._counts: Counter[str] = Counter()
        self._failure: OSError | None = None
        self._unsaved_bytes = 0

    def report(self, outcome: Exported) -> None:
        """Count an outcome, and pass it to the caller."""
        self._counts[outcome.state] += 1
        if outcome.state == "written":
            self._counts["written_bytes"] += outcome.size
        if self._wishes.on_outcome is not None:
            self._wishes.on_outcome(outcome)
        elif outcome.state == "failed" and self._failure is None:
            self._failure = outcome.error
            assert self._failure is not None
            self._failure.add_note(f"while exporting {self._tree.path_of(outcome.key)!r}")

    async def run(self, lister: Lister) -> ExportResult:
        """Bring the target up to date with the tree."""
        manifest = self._manifest
        report_step("comparing with the bucket")
        pages = lister.pages(versions=False)
        while (page := await asyncio.to_thread(next, pages, None)) is not None:
            objects = [one for one in page if not manifest.take(one)]
            self._listed.put(*[object_row(one.key, one.size, one.etag) for one in objects])
        await manifest.load()
        await self._each(manifest.rows, lambda row: not self._listed.get(row.key), self._look_up)
        await self._each(manifest.rows, lambda row: bool(row.run), self._recover)
        if manifest.has_gaps:
            await self._each(self._listed, lambda row: row.etag != FOLDER, self._recognise)
        await self._refuse_emptying()
        await self._compare()
        await self._send(self._missing)
        # Any old object may be the last copy of a file that was renamed and cannot be read.
        await self._each(self._blocked, lambda row: row.size > 0, self._try_reading)
        if not self._blocked.is_empty():
            await self._delete_all(self._is_in_the_way)
            await self._each(self._blocked, bool, self._check_way)
            await self._send(self._blocked)
        await self._delete_all(self._is_obsolete)
        await self._each(self._tree.skipped, bool, self._skip)
        if manifest.is_changed and not self._wishes.dry_run:
            await manifest.compact()
        if self._failure is not None:
            if more := self._counts["failed"] - 1:
                self._failure.add_note(f"{more:,} more failed; on_outcome receives each of them")
            raise self._failure
        return ExportResult(**self._counts)

    async def _each(
        self, table: Table, chosen: Callable[[Row], bool], work: Callable[[Row], Awaitable[None]]
    ) -> None:
        """Run `work` in parallel for some rows."""
        async for page in table.pages():
            await in_parallel([*filter(chosen, page)], work, self._core.config.parallel)

    def _fail(self, row: Row, error: Exception) -> None:
        """Report the error of one key. Raise one that all other keys would meet too."""
        if concerns_all(error) or isinstance(error, _FATAL) or not isinstance(error, NokvError):
            raise error
        self.report(Exported(row.key, "failed", row.size, error))

    async def _look_up(self, row: Row) -> None:
        """Ask for an object that the listing lacks. MinIO hides `a/b` behind versions of `a`."""
        if found := await self._bucket.head(row.key):
            self._listed.put(object_row(row.key, found.size, found.etag))

    async def _recover(self, row: Row) -> None:
        """Settle a write whose end an earlier run has not recorded. The content remains unknown."""
        if row.size > PART_BYTES and not self._wishes.dry_run:
            await self._bucket.abort(row.key)
        there, etag = self._listed.get(row.key), row.etag
        if there is not None and there.etag == FOLDER:
            etag = FOLDER
        elif there is not None and there.etag != etag:
            found = await self._bucket.head(row.key)
            etag = found.etag if found and found.run == row.run else etag
        if etag:
            self._manifest.add(Row(row.key, etag=etag))
        else:
            self._manifest.remove(row.key)

    async def _recognise(self, there: Row) -> None:
        """Restore a row of the manifest from the marks of its object, which no archive hides."""
        found = await self._bucket.head(there.key)
        # Without a content, it may belong to an export to another prefix.
        if found and found.run and (found.content or self._wanted.get(there.key)):
            self._manifest.rows.put(Row(there.key, found.size, found.content, found.etag))

    async def _refuse_emptying(self) -> None:
        """Raise NotFound if the run would delete all files, as after a mistaken path."""
        if self._tree.file_count or self._wishes.allow_empty or not self._may_delete():
            return
        async for page in self._manifest.rows.pages():
            if any(row.etag != FOLDER and self._listed.get(row.key) for row in page):
                message = "{} has no files, so the export would delete all its objects"
                hint = "nothing was changed; check the path, or add --allow-empty"
                raise NotFound(message, self._tree.path_of(""), hint=hint)

    def _may_delete(self) -> bool:
        return self._wishes.delete and not self._counts["failed"]

    def _is_obsolete(self, row: Row) -> bool:
        return self._wanted.get(row.key) is None

    def _is_in_the_way(self, row: Row) -> bool:
        return self._is_obsolete(row) and bool(_clash(self._blocked, row.key))

    async def _try_reading(self, row: Row) -> None:
        """Fail a blocked file that cannot be read, before anything is deleted for it."""
        if self._wishes.dry_run:
            return
        try:
            async with self._tree.blocks(row.key) as read:
                for offset in range(0, row.size, BLOCK_BYTES):
                    await read(offset)
        except NokvError as error:
            self._blocked.remove(row.key)
            self._fail(row, error)

    async def _check_way(self, row: Row) -> None:
        """Fail a blocked key whose obstacle has remained."""
        if other := _clash(self._listed, row.key):
            self._blocked.remove(row.key)
            self._fail(row, self._obstacle(other))

    async def _skip(self, row: Row) -> None:
        """Report a name without an object. It fails if readers would get old bytes for it."""
        known = self._manifest.rows
        old = row.key if known.get(row.key) else known.first_in(f"{row.key}/")
        if self._listed.get(old):
            message = f"{row.content}, and {self._bucket.url_of(old)} of an earlier export remains"
            self._fail(row, AlreadyExists(message, hint=_DELETE))
        else:
            self.report(Exported(row.key, "skipped", error=NotSupported(row.content)))

    async def _delete_all(self, chosen: Callable[[Row], bool]) -> None:
        if self._may_delete():
            await self._each(self._manifest.rows, chosen, self._delete)

    async def _delete(self, row: Row) -> None:
        there = self._listed.get(row.key)
        if there is not None and there.etag != row.etag:
            error = NotPermitted("it was not deleted, because it was overwritten after its export")
            self.report(Exported(row.key, "skipped", there.size, error))
        elif there is not None:
            try:
                if not self._wishes.dry_run:
                    await self._bucket.delete(row.key)
            except NokvError as error:
                self._fail(there, error)
                return
            self._listed.remove(row.key)
            self.report(Exported(row.key, "deleted", there.size))
        self._manifest.remove(row.key)

    async def _compare(self) -> None:
        """Fill `_missing` and `_blocked`, and report all other keys."""
        count = n_bytes = 0
        async for page in self._wanted.pages():
            for row in page:
                if row.content == FILLED:
                    continue
                there, known = self._listed.get(row.key), self._manifest.rows.get(row.key)
                known = known and self._manifest.identify(known, row.content)
                if there and (there.etag == FOLDER or known == there._replace(content=row.content)):
                    self.report(Exported(row.key, "unchanged", row.size))
                    continue
                other = _clash(self._listed, row.key) if there is None else "" if known else row.key
                if other and not (self._wishes.delete and self._manifest.rows.get(other)):
                    self._fail(row, self._obstacle(other))
                else:
                    table = self._blocked if other else self._missing
                    table.put(row._replace(etag=known.etag if known else ""))
                    count, n_bytes = count + 1, n_bytes + row.size
        if self._wishes.on_start is not None and not self._wishes.dry_run:
            self._wishes.on_start(count, n_bytes)

    def _obstacle(self, other: str) -> AlreadyExists:
        """Return the error of a key that must not be written because of the object `other`."""
        url = self._bucket.url_of(other)
        if self._manifest.rows.get(other) is None:
            message = f"{url} exists, and no export has written it"
            return AlreadyExists(message, hint="delete that object, or export to another prefix")
        message = f"{url} of an earlier export is in the way"
        return AlreadyExists(message, hint=_DELETE)

    async def _send(self, table: Table) -> None:
        """Write all keys of a table, each after the manifest has announced it."""
        slots = asyncio.Semaphore(self._core.config.parallel)
        budget = self._core.storage.upload_budget

        async def start(row: Row, data: bytes | None) -> None:
            await slots.acquire()
            share = min(len(data or b""), budget.limit_bytes)
            await budget.acquire(share)
            task = tasks.create_task(self._write(row, data))
            task.add_done_callback(lambda _: slots.release())
            task.add_done_callback(lambda _: budget.release(share))

        async with all_or_none() as tasks:
            async for page in table.pages():
                if self._wishes.dry_run:
                    for row in page:
                        self.report(Exported(row.key, "written", row.size))
                    continue
                self._manifest.add(*[row._replace(content="", run=self._run) for row in page])
                await self._manifest.save()
                small = []
                for row in page:
                    if row.content == FOLDER or row.size > PART_BYTES:
                        await start(row, b"" if row.content == FOLDER else None)
                    else:
                        small.append(row)
                async with aclosing(self._tree.read_many(small)) as contents:
                    async for row, data in contents:
                        if isinstance(data, bytes):
                            await start(row, data)
                        else:
                            self._fail(row, data)

    async def _write(self, row: Row, data: bytes | None) -> None:
        """Write one object. Without `data`, stream its file."""
        try:
            if data is None:
                async with self._tree.blocks(row.key) as blocks:
                    budget = self._core.storage.upload_budget
                    etag = await self._bucket.put_parts(
                        row.key, row.size, row.content, blocks, budget, self._progress
                    )
            else:
                etag = await self._bucket.put(row.key, data, row.content)
                self._progress(row.size)
        except NokvError as error:
            self._fail(row, error)
            return
        self._manifest.add(row._replace(etag=FOLDER if row.content == FOLDER else etag))
        self.report(Exported(row.key, "written", row.size))
        self._unsaved_bytes += row.size
        if self._unsaved_bytes >= SAVE_BYTES:
            self._unsaved_bytes = 0
            await self._manifest.save()


def _clash(table: Table, key: str) -> str:
    """Return a key of a table that is a file where `key` has a folder, or the reverse; or empty.

    Some servers hide or refuse keys below an object, and no import could use both.
    """
    above = next(filter(table.get, (folder[:-1] for folder in folders_of(key))), "")
    return above or ("" if key.endswith("/") else table.first_in(f"{key}/"))
