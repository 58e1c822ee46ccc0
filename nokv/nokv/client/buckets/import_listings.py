"""The imported listings in `/.nokv`, which a refresh compares with.

A listing is a workspace with the tree as the bucket last showed it. The imported directory is a
clone of that tree. So a refresh updates the listing, and merges it into the directory.
"""

from __future__ import annotations

import os
import re
from typing import Final, NamedTuple

from nokv.client import reserved
from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.locks import AsyncLock
from nokv.client.paths import Components, join
from nokv.errors import NoAttribute, NotFound
from nokv.types.locks import LockConflict, LockKind, TestLock
from nokv.types.reads import BytesReply, GetXattr
from nokv.types.values import At

USE: Final = b"import"
"""The use of the caller's directory in `/.nokv`."""

TREE: Final = b"tree"
"""The name of the tree in a listing. It is staged, so that building it causes no events."""

ATTRIBUTE: Final = b"user.nokv.import"
"""The extended attribute of the tree, and so of its clones, that has the listing's path."""

_PATH: Final = re.compile(rb"/\.nokv(?:/shard-\d+)?/import-\d{1,10}/([0-9a-f]{16})-[0-9a-f]{16}")


class Listing(NamedTuple):
    """The workspace of one import."""

    path: Components
    source: int
    """The id of its source."""

    @classmethod
    def new(cls, core: Core, source: int) -> Listing:
        """Return an unused one of the caller, on the shard of `core`."""
        name = f"{source:016x}-{os.urandom(8).hex()}".encode()
        return cls(reserved.own(core, USE, name).path, source)

    @property
    def parent(self) -> At:
        """The address of the directory that contains it."""
        return At(path=self.path[:-1], follow=False, top=len(self.path) - 1)

    def at(self, *below: bytes) -> At:
        """Return its address, or that of a name in it."""
        return At(path=(*self.path, *below), follow=False, top=len(self.path) - 1)

    @property
    def text(self) -> bytes:
        """Its absolute path."""
        return join(self.path)

    def lock(self, core: Core, options: Options) -> AsyncLock:
        """Return the lock that an import or a refresh holds."""
        return AsyncLock(core, options, self.at(), shared=False, span=None, timeout_s=None)

    async def is_locked(self, core: Core, options: Options) -> bool:
        """Return whether an import or a refresh works on it."""
        test = TestLock(self.at(), 0, LockKind.FLOCK, 0, write=True)
        try:
            return (await ask(await core.shards.core(0), options, test, LockConflict)).held
        except NotFound:
            return False


def listing_at(path: bytes) -> Listing | None:
    """Return the listing with this absolute path; None for any other path."""
    found = _PATH.fullmatch(path)
    return None if found is None else Listing(tuple(path[1:].split(b"/")), int(found[1], 16))


async def listing_of(core: Core, options: Options, directory: At) -> Listing | None:
    """Return the listing of an imported directory or a clone of it; None for any other one."""
    try:
        return listing_at(
            (await ask(core, options, GetXattr(directory, ATTRIBUTE), BytesReply)).data
        )
    except NoAttribute:
        return None
