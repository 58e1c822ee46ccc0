"""The node plugin's requests to the mounter: one line of JSON each way, on a Unix socket.

The plugin is upgraded before the mounter. So fields are only added, and have defaults.
"""

from __future__ import annotations

from msgspec import Struct

from nokv_csi.errors import Code


class Source(Struct, frozen=True):
    """The attributes of a volume. Without path and snapshot, its id names the directory."""

    path: str = ""
    snapshot: str = ""
    cache: bool = False
    write_back: bool = False


class Mount(Struct, frozen=True):
    """One `nokv mount`, which all pods of a volume on this node share."""

    volume: str
    staging: str
    source: Source
    arguments: tuple[str, ...] = ()


class Stage(Struct, tag=True):
    """Mount a volume, unless its mount is running."""

    mount: Mount


class Publish(Struct, tag=True):
    """Do the same, then bind the mount to a pod's directory."""

    mount: Mount
    target: str
    is_read_only: bool = False
    is_exclusive: bool = False


class Unstage(Struct, tag=True):
    """End a mount, and wait until it has stored everything."""

    volume: str
    staging: str


class Examine(Struct, tag=True):
    """Report the health of a volume."""

    volume: str


Request = Stage | Publish | Unstage | Examine


class Reply(Struct):
    """The answer to any request."""

    code: Code | None = None
    """None: success."""
    message: str = ""
    outage: str = ""
    """For `Examine`: why the volume is not mounted now."""
    loss: str = ""
    """For `Examine`: when write-back may have lost changes."""
