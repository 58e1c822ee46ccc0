"""The files of this machine, read like those of the namespace."""

from __future__ import annotations

import os
from pathlib import Path

from nokv.types.limits import UINT63_MAX
from nokv.types.values import Attr


def attr_of(found: os.stat_result) -> Attr:
    """Return a local file's status as attributes, with a time that the cluster can store."""
    mtime_ns = min(max(found.st_mtime_ns, 0), UINT63_MAX)
    return Attr(
        *(found.st_dev, found.st_ino, found.st_mode, found.st_uid, found.st_gid, found.st_nlink),
        *(found.st_size, found.st_atime_ns, mtime_ns, found.st_ctime_ns, 0, 0),
    )


class LocalFiles:
    """A `Reader` of local paths. Each call is too quick to be worth a thread."""

    async def stat(self, path: str) -> Attr:
        """Return the attributes of a path; symbolic links are followed."""
        return attr_of(Path(path).stat())  # noqa: ASYNC240

    async def lstat(self, path: str) -> Attr:
        """Return the attributes of a path; a symbolic link is not followed."""
        return attr_of(os.lstat(path))

    async def readlink(self, path: str) -> str:
        """Return the target of a symbolic link."""
        return os.readlink(path)  # noqa: PTH115 - Path drops `./`
