"""Ids of volumes and snapshots, and the attribute that marks a directory as the driver's.

Ids begin with the id of the namespace (`fs.volume.volume`). Unlike the cluster's id, it remains
after a restore from a backup.
"""

from __future__ import annotations

import hashlib
import re
import stat
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

import msgspec

from nokv.client import AsyncClient
from nokv.errors import NoAttribute, NotADirectory, NotFound
from nokv_csi.errors import Code, Refusal, invalid
from nokv_csi.mounter_protocol import Source

Connect = Callable[[], AbstractAsyncContextManager[AsyncClient]]
"""Connects to the cluster as root."""

ATTRIBUTE: Final = "trusted.nokv.csi"
SNAPSHOT_PREFIX: Final = "csi-"
"""The driver lists and deletes only the snapshots with this prefix."""


class Origin(msgspec.Struct, frozen=True):
    """The request that created a volume: the value of `ATTRIBUTE`."""

    path: str
    """A copy that a user makes by hand inherits the attribute, but has another path."""
    source: str = ""
    """The id of the snapshot or volume that it is a copy of."""
    cache: bool = False
    write_back: bool = False
    max_entries: int = 0


def plain_name(name: str) -> str:
    """Return a name of the orchestrator if it suits directories and snapshots, or else its hash."""
    if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", name):
        return name
    return "_" + hashlib.sha256(name.encode()).hexdigest()[:40]


def volume_id(fs: AsyncClient, path: str) -> str:
    """Return the id of the volume at a path."""
    return f"{fs.volume.volume}:{path}"


def snapshot_id(fs: AsyncClient, name: str) -> str:
    """Return the id of a snapshot."""
    return f"{fs.volume.volume}@{name}"


def snapshot_name(fs: AsyncClient, identifier: str) -> str:
    """Return the name of the snapshot with an id. A name alone is an id too."""
    namespace, _, name = identifier.rpartition("@")
    if namespace:
        _check_namespace(fs, namespace, identifier)
    return name


async def origin_of(fs: AsyncClient, path: str) -> Origin | None:
    """Return how the driver created the directory at a path; None if it did not."""
    try:
        found = msgspec.json.decode(await fs.getxattr(path, ATTRIBUTE), type=Origin)
    except NotFound, NotADirectory, NoAttribute, msgspec.DecodeError:
        return None
    return found if found.path == path else None


def path_of(fs: AsyncClient, identifier: str) -> str:
    """Return the path in a volume's id; empty for the handle of a static volume.

    Raises:
        Refusal: the id belongs to another namespace.
    """
    parts = re.fullmatch(r"([0-9a-f]{32}):(/[^\0]+)", identifier)
    if parts is None:
        return ""
    _check_namespace(fs, parts[1], identifier)
    return parts[2]


async def need(fs: AsyncClient, identifier: str) -> Origin:
    """Return the volume with an id, or refuse the call.

    It may have lost its attribute: `cp -a` and `rsync -X` in a privileged pod overwrite it.
    """
    path = path_of(fs, identifier)
    if not (path and await fs.exists(path)):
        message = f"volume {identifier} does not exist, or the driver did not create it"
        raise Refusal(Code.NOT_FOUND, message)
    return await origin_of(fs, path) or Origin(path)


async def locate(fs: AsyncClient, identifier: str, source: Source) -> Source:
    """Return the source of a dynamic or static volume, with the path of its directory.

    Raises:
        Refusal, NotFound, SnapshotGone: there is no such directory.
    """
    if source.snapshot:
        shown = fs.at(source.snapshot)
        path = source.path or (await shown.info()).path_text
        found = await shown.stat(path)
    else:
        path = source.path or (await need(fs, identifier)).path
        found = await fs.stat(path)
    if not stat.S_ISDIR(found.mode):
        raise invalid(f"{path} is not a directory")
    return msgspec.structs.replace(source, path=path)


def _check_namespace(fs: AsyncClient, namespace: str, identifier: str) -> None:
    if namespace != fs.volume.volume:
        message = (
            f"{identifier} belongs to another NoKV cluster: the ids of this one begin with"
            f" {fs.volume.volume}; check NOKV_CLUSTER"
        )
        raise Refusal(Code.FAILED_PRECONDITION, message)
