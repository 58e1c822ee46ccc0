"""Find data and holes in the published map of a file."""

from __future__ import annotations

import errno
import os

from nokv.objects.transfer.read import Chunks
from nokv.types.limits import CHUNK_BYTES
from nokv_fuse.values import os_error


def seek(chunks: Chunks, size: int, offset: int, whence: int) -> int:
    """Return where the next data (SEEK_DATA) or hole (SEEK_HOLE) begins, from `offset` on.

    The end of the file is a hole. Raises OSError (ENXIO) if there is no more data.
    """
    for index in sorted(chunks):
        for extent in chunks[index].extents:
            start = index * CHUNK_BYTES + extent.offset
            end = start + extent.length
            if end <= offset:
                continue
            if whence == os.SEEK_DATA:
                return max(start, offset)
            if start > offset:
                return offset
            offset = end
    if whence == os.SEEK_DATA:
        raise os_error(errno.ENXIO)
    return min(offset, size)
