"""The paths that users give, and the names of the files in a checkpoint."""

from __future__ import annotations

import os
import warnings
from contextlib import suppress
from typing import Final

from nokv.client.inner import (
    AnyPath,
    Client,
    decode_name,
    find_past,
    plain_path,
    run_with,
    snapshot_in,
)
from nokv.errors import InvalidArgument
from nokv.host.mounts import FILESYSTEM, mount_table

SCHEME: Final = "nokv://"

METADATA: Final = ".metadata"


def path_of(given: AnyPath) -> str:
    """Return the path in the namespace, which may be given as a URL `nokv:///path`."""
    text = os.fsdecode(given)
    return decode_name(plain_path(text.removeprefix(SCHEME) if is_url(text) else text))


def past_of(fs: Client, given: AnyPath, at: str | None) -> tuple[str, str | None]:
    """Return the path and the snapshot to read. The path may name it: `/.nokv/snapshots/NAME`."""
    if not snapshot_in(path := path_of(given)):
        return path, at
    return run_with(fs, lambda client: find_past(client.core, path, at))


def run_of(given: AnyPath) -> str:
    """Return the path at which checkpoints are saved. Warn if it seems to be that of a mount."""
    if snapshot_in(path := path_of(given)):
        hint = "give the live path; StorageReader reads one checkpoint of a snapshot"
        raise InvalidArgument("{} is in a snapshot", path, hint=hint)
    with suppress(OSError):  # only Linux has the table
        for top, one in () if is_url(given) else mount_table().items():
            if one.filesystem == FILESYSTEM and f"{path}/".startswith(f"{top}/"):
                meant = path_of(f"/{one.source.partition('/')[2]}{path[len(top) :]}")
                if meant != path:
                    text = f"{path} is taken as a path in the namespace"
                    warnings.warn(f"{text}; for the mount's folder, write {meant}", stacklevel=3)
    return path


def is_url(given: AnyPath) -> bool:
    """Return whether a path is a URL `nokv:///path`."""
    return os.fsdecode(given).startswith(f"{SCHEME}/")


def file_of(rank: int, number: int = 0) -> str:
    """Return the name of a rank's file, as torch's own writer chooses it."""
    return f"__{rank}_{number}.distcp"
