"""The options of a mount. Successors of other builds read them by their names."""

from __future__ import annotations

import os
import resource
from typing import Any, Final, NamedTuple

from nokv.client.inner import AnyPath
from nokv.errors import UsageError
from nokv.types.limits import SUM_BYTES
from nokv.types.reads import VolumeReply
from nokv.types.values import Caller
from nokv_fuse.kernel.callers import as_token
from nokv_fuse.kernel.device import BACKGROUND, WRITE_BYTES
from nokv_fuse.live.context import MEMORY_BYTES, VALID_S
from nokv_fuse.writeback.workspace import SESSION_S

SMALL_OBJECTS_BYTES: Final = 4 << 20
"""Cache for small objects. A database that several machines change consists of many, and each
change makes the mount read the file again. Larger reads only use `--memory`."""

PARALLEL: Final = 64
"""PUTs in flight. For large ones, the memory is the lower limit."""

READS_MAX: Final = 1024
"""The most reads in flight. So many keep a processor busy even if each takes 300 ms."""

FILES_PER_READ: Final = 4
"""Descriptors for each of them. Prefetches, repeated GETs and the disk cache need some too."""

DIRECT: Final = "direct"
"""The binding of this package, as opposed to `pyfuse3`."""


class Settings(NamedTuple):
    """How a mount behaves."""

    wait_s: float
    """How long programs wait for a cluster or store that does not answer."""
    subdir: AnyPath = "/"
    """The directory of the namespace that is the root of the mount."""
    snapshot: str = ""
    """Show the state in this snapshot, and renew its lease."""
    squash: str = ""
    """Treat `root` or `all` users as nobody, or all as the `UID:GID` of a token."""
    is_private: bool = False
    """Only this user may enter, and only the cluster checks permissions."""
    valid_s: float = VALID_S
    """How long the kernel may cache names and attributes."""
    absent_s: float = 0.0
    """How long the kernel may remember that a name is absent."""
    memory_bytes: int = MEMORY_BYTES
    """Limit for what was written and not stored yet, and for what was read ahead."""
    read_only: bool = False
    force: bool = False
    """With `write_back`: clear the mark of an incomplete workspace."""
    noexec: bool = False
    """Refuse to run programs that are in the mount."""
    metrics: str = ""
    """The address to serve metrics at."""
    binding: str = DIRECT
    """The binding to the kernel, `direct` or `pyfuse3`."""
    cache_metadata: bool | None = False
    """Keep directories in memory, which the cluster recalls before it changes them."""
    write_back: bool = False
    """Answer the changes of a view from memory, and commit them in batches."""
    cluster: str = ""
    """For a successor: the addresses that the user gave."""
    cache_size: int | None = None
    """For a successor: that of the disk cache, if the user gave one."""
    readers: int | None = None
    """The reader processes of a snapshot; None: as many as fit, under load."""
    cache_locks: bool | None = False
    """Keep a file locked between the record locks of programs."""
    watches: bool = True
    """With `cache_metadata`: watch recalled directories, so that open files follow at once."""
    has_read_only_keys: bool = False
    """Whether the store refused to write when the mount began."""


LATER_FIELDS: Final = ("readers", "cache_locks", "watches", "has_read_only_keys")
"""Fields that the ledger stores beside the others, because older successors would refuse them."""


def with_defaults(how: Settings, volume: VolumeReply) -> Settings:
    """Return the settings in which the volume has decided each cache that is None.

    Only a mount that was asked to cache metadata watches, because a node has too few watches for
    a fleet.
    """
    return how._replace(
        cache_metadata=volume.mount_caches if how.cache_metadata is None else how.cache_metadata,
        cache_locks=volume.mount_caches if how.cache_locks is None else how.cache_locks,
        watches=bool(how.cache_metadata),
    )


def requests_for(memory_bytes: int, *, read_only: bool) -> int:
    """Return how many background requests the kernel may have in flight.

    A READ takes no memory while it waits for some, but the WRITE of a mapping brings its bytes.
    """
    return max(
        BACKGROUND, min(memory_bytes // (SUM_BYTES if read_only else WRITE_BYTES), READS_MAX)
    )


def raise_file_limit() -> None:
    """Let this process open a connection for each read, as far as its hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(2 * FILES_PER_READ * READS_MAX, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))


def limits_of(wait_s: float, *, write_back: bool) -> dict[str, Any]:
    """Return the fields of `ClientConfig` for the client that serves a mount."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    limits = {
        "store_deadline_s": wait_s,
        "cache_bytes": SMALL_OBJECTS_BYTES,
        "cache_writes": True,
        "parallel": PARALLEL,
        "parallel_gets": min(files // FILES_PER_READ, READS_MAX),
    }
    return {**limits, "session_ttl_s": SESSION_S} if write_back else {**limits}


def agent_of(directory: str) -> str:
    """Return how the client of a mount describes itself to the cluster."""
    return f"nokv-mount/{os.uname().nodename} {os.fsencode(directory).decode(errors='replace')}"


def with_token(how: Settings, caller: Caller) -> Settings:
    """Return the settings with which all processes act as the caller's token, if it has one.

    Only root's mount lets others in, as far as the modes allow. Any other one is private.
    """
    if not caller.token:
        return how
    if how.squash:
        message = "--squash has no effect with a token: all programs act as the token's user"
        raise UsageError(message, hint="leave it out")
    return how._replace(squash=as_token(caller), is_private=bool(os.geteuid()))
