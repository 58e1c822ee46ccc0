"""Find the directory or snapshot of a bucket, and the addresses of its keys."""

from __future__ import annotations

import re
import stat
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from nokv.client import AsyncClient
from nokv.client.inner import Components, Core, Options, ask, join
from nokv.errors import (
    CrossesShard,
    NotADirectory,
    NotFound,
    PermissionDenied,
    SnapshotGone,
    TooManyLinks,
)
from nokv.gateway.protocol.errors import S3Error
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.reads import AttrReply, BytesReply, GetAttr, GetXattr, ListXattr, NamesReply, Read
from nokv.types.values import At, Attr

T = TypeVar("T")

NAME: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,254}", re.ASCII)
"""The names of directories that are buckets. New buckets follow the stricter rules of S3."""
MISSING: Final = (NotFound, NotADirectory, TooManyLinks)
SPELLINGS_MAX: Final = 1024


class Bucket(NamedTuple):
    """A directory as one token sees it, now or in a snapshot. It may not exist."""

    name: str
    core: Core
    options: Options
    root: At
    umask: int = 0o022
    is_alias: bool = False

    @property
    def version(self) -> int:
        """The version of its snapshot, or 0."""
        return self.options.at_version

    def at(self, names: Components, *, follow: bool = True) -> At:
        """Return the address of a path in the bucket. No symbolic link can lead out of it."""
        root = self.root
        return At(root.view, root.inode, root.path + names, follow, len(root.path))

    def ask(self, read: Read, kind: type[T]) -> Awaitable[T]:
        """Return the answer to a read."""
        return ask(self.core, self.options, read, kind)

    async def stat(self, names: Components, *, follow: bool = True) -> Attr | None:
        """Return the attributes of a path, or None if it is missing."""
        try:
            read = GetAttr(self.at(names, follow=follow), self.version)
            return (await self.ask(read, AttrReply)).attr
        except MISSING:
            return None
        except CrossesShard:
            if self.version:  # a snapshot lacks the directories on other shards
                return None
            raise

    async def xattr_names(self, names: Components) -> tuple[bytes, ...]:
        """Return the names of a path's extended attributes. This needs no read permission."""
        return (await self.ask(ListXattr(self.at(names), self.version), NamesReply)).names

    async def xattr(self, names: Components, name: bytes) -> bytes:
        """Return an extended attribute of a path."""
        return (await self.ask(GetXattr(self.at(names), name, self.version), BytesReply)).data

    async def directory(self, names: Components = ()) -> Attr | None:
        """Return the attributes of a path if it is a directory."""
        attr = await self.stat(names)
        return attr if attr and stat.S_ISDIR(attr.mode) else None

    async def need(self) -> Attr:
        """Return the attributes of the bucket's directory. Raises NoSuchBucket."""
        attr = await self.directory()
        if attr is None:
            message = f"the token has no bucket {self.name!r} in its scopes"
            if "--" in self.name:
                message = (
                    f"{self.name!r} is no bucket of this token, and no snapshot of a whole bucket:"
                    " a snapshot of a subdirectory needs an --alias for that directory"
                )
            raise S3Error("NoSuchBucket", message)
        return attr


def names_of(key: str) -> Components:
    """Return the path of a key, without a last `/`. It is empty if the key cannot be a path."""
    names = tuple(key.removesuffix("/").encode().split(b"/"))
    is_path = all(0 < len(one) <= NAME_BYTES_MAX and one not in (b".", b"..") for one in names)
    return names if is_path and "\0" not in key else ()


@dataclass
class Buckets:
    """The buckets of a gateway: the directories in `root`, aliases, and the snapshots of both."""

    root: Components = ()
    aliases: Mapping[str, Components] = field(default_factory=dict)
    umask: int = 0o022
    _spelled: dict[tuple[int, str], str] = field(default_factory=dict)
    """The snapshot that a token last meant by another spelling, to save listing all of them."""

    def live(self, fs: AsyncClient, name: str) -> Bucket:
        """Return the bucket of a directory, without asking whether it exists."""
        if not NAME.fullmatch(name):
            raise S3Error("InvalidBucketName", f"{name!r} cannot be the name of a bucket")
        path = self.aliases.get(name, (*self.root, name.encode()))
        return Bucket(
            name, fs.core, fs.core.options, At(path=path), self.umask, name in self.aliases
        )

    async def find(self, fs: AsyncClient, name: str) -> Bucket:
        """Return a bucket. `BUCKET--SNAPSHOT` is a snapshot, unless a directory has that name."""
        bucket = self.live(fs, name)
        if "--" not in name or await bucket.directory():
            return bucket
        splits = [
            (name[: one.start()], name[one.end() :]) for one in re.finditer("--(?!-|$)", name)
        ]
        memo = fs.core.caller.token, name
        for base, snapshot in splits:
            meant = self._spelled.get(memo, "")
            for one in (snapshot, meant) if snapshot in spellings(meant) else (snapshot,):
                if found := await self._past(fs, base, one):
                    return found._replace(name=name)
        names = [one.name for one in await fs.snapshots.list()]
        for base, snapshot in splits:
            fitting = [one for one in names if snapshot in spellings(one)]
            if len(fitting) == 1 and (found := await self._past(fs, base, fitting[0])):
                if len(self._spelled) >= SPELLINGS_MAX:
                    self._spelled.clear()
                self._spelled[memo] = fitting[0]
                return found._replace(name=name)
        return bucket

    async def _past(self, fs: AsyncClient, name: str, snapshot: str) -> Bucket | None:
        bucket = self.live(fs, name)
        with suppress(SnapshotGone, NotFound, PermissionDenied):
            root, version = await fs.at(snapshot).locate(join(bucket.root.path))
            options = bucket.options._replace(snapshot=snapshot, at_version=version)
            return bucket._replace(root=root, options=options)
        return None


def spellings(snapshot: str) -> tuple[str, str]:
    """Return a snapshot's name as S3 allows it, and a default name also without its directory."""
    plain = re.sub(r"[_:]", "-", snapshot.lower())
    return plain, re.sub(r"^(\d{8}t\d{6})-.+(-[0-9a-f]{4})$", r"\1\2", plain)
