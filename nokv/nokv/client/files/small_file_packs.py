"""The uploads of a publish: single files, and packs of small ones that become one object."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.cluster.session import Session
from nokv.client.files.publish_plan import BATCH_LEVELS, PlannedFile, below
from nokv.client.files.upload import BodyUpload, FileInfo
from nokv.objects.transfer.upload import Progress
from nokv.objects.transfer.upload_sources import EAGER_BYTES, SmallFile, SmallFiles
from nokv.types.commands import InnerOp, Pack, PublishMode, PublishPacked
from nokv.types.formats import PACK_FORMAT
from nokv.types.limits import BLOCK_BYTES
from nokv.types.results import Published
from nokv.types.values import At
from nokv.wire.codec import expect

PACKED_BYTES_MAX: Final = EAGER_BYTES
"""Larger files have objects of their own, which are as fast."""

PACK_FILES_MAX: Final = 256
"""One command publishes them all, so more would delay others."""


class Bundle:
    """Files that one upload stores and one command publishes: a single file, or a pack."""

    def __init__(
        self, core: Core, session: Session, files: Sequence[PlannedFile], deadline_s: float
    ) -> None:
        self.files: Final = files
        self.upload: Final = BodyUpload(core, session, deadline_s)
        self._packed: SmallFiles | None = None
        if len(files) > 1:
            self._packed = SmallFiles([_small(file) for file in files])

    async def store(self, progress: Progress | None) -> None:
        """Upload the files. Raises the errors of `BodyUpload.upload`."""
        if self._packed is None:
            (file,) = self.files
            await self.upload.upload(file.source, before=file.before, progress=progress)
        else:
            await self.upload.upload(self._packed, inline=False, sha256=False, progress=progress)

    def ops(self, base: At, mode: PublishMode, umask: int = 0) -> list[InnerOp]:
        """Return the operations that publish the files below `base`, all for the same command."""
        if self._packed is None:
            (file,) = self.files
            parent, name = below(base, file.path[:-1]), file.path[-1]
            one = self.upload.op(
                parent, name, mode, file_mode=file.mode, mtime_ns=file.mtime_ns, umask=umask
            )
            return [one]
        assert self.upload.body is not None, "publish before upload"
        (chunk,) = self.upload.body.chunks
        (part,) = chunk.parts
        ops: list[InnerOp] = [Pack(self.upload.number, part.length, part.sums)]
        offset = 0
        for file, sha256 in zip(self.files, self._packed.digests, strict=True):
            assert file.size is not None
            op = PublishPacked(
                below(base, file.path[:-1]),
                file.path[-1],
                int(mode),
                file.mode,
                file.size,
                self.upload.number,
                offset,
                sha256=sha256,
                mtime_ns=file.mtime_ns,
                umask=umask,
            )
            ops.append(op)
            offset += file.size
        return ops

    def infos(self, values: Iterator[object]) -> Iterator[tuple[PlannedFile, FileInfo]]:
        """Yield what was published. Takes the results of `ops` from `values`."""
        if self._packed is None:
            assert self.upload.body is not None
            digests, sizes = [self.upload.body.sha256], [self.upload.body.length]
        else:
            next(values)  # of the pack
            digests, sizes = self._packed.digests, [file.size or 0 for file in self.files]
        for file, sha256, size in zip(self.files, digests, sizes, strict=True):
            value = expect(next(values), Published)
            yield file, FileInfo(value.generation, sha256.hex(), size, value.inode)


def _small(file: PlannedFile) -> SmallFile:
    assert isinstance(file.source, bytes | bytearray | memoryview | os.PathLike)
    assert file.size is not None
    return SmallFile(file.source, file.before, file.size)


async def arrange(core: Core, files: Sequence[PlannedFile]) -> list[list[PlannedFile]]:
    """Return the files of each bundle, if the cluster supports packs with several in one."""
    groups = group(files, core.volume.inline_max)
    if len(groups) < len(files) and not await core.speaks(PACK_FORMAT):
        return [[file] for file in files]
    return groups


def group(files: Iterable[PlannedFile], inline_max: int) -> list[list[PlannedFile]]:
    """Return the files in groups, each for one bundle. Small ones share a group with neighbours."""
    groups: list[list[PlannedFile]] = []
    pack: list[PlannedFile] = []
    n_bytes = levels = 0
    for file in files:
        size = file.size
        if size is None or not inline_max < size <= PACKED_BYTES_MAX:
            groups.append([file])
            continue
        full = len(pack) == PACK_FILES_MAX or n_bytes + size > BLOCK_BYTES or levels > BATCH_LEVELS
        if not pack or full:
            pack, n_bytes, levels = [], 0, 0
            groups.append(pack)
        pack.append(file)
        n_bytes += size
        levels += len(file.path)
    return groups
