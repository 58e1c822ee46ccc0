"""The paths that users give, and the names of the files in a checkpoint."""

from __future__ import annotations

import os
from typing import Final

from nokv.client.inner import AnyPath, decode_name, plain_path

SCHEME: Final = "nokv://"

METADATA: Final = ".metadata"


def path_of(given: AnyPath) -> str:
    """Return the path in the namespace, which may be given as a URL `nokv:///path`."""
    text = os.fsdecode(given)
    return decode_name(plain_path(text.removeprefix(SCHEME) if is_url(text) else text))


def is_url(given: AnyPath) -> bool:
    """Return whether a path is a URL `nokv:///path`."""
    return os.fsdecode(given).startswith(f"{SCHEME}/")


def file_of(rank: int, number: int = 0) -> str:
    """Return the name of a rank's file, as torch's own writer chooses it."""
    return f"__{rank}_{number}.distcp"
