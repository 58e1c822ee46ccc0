"""The settings and counts of shared caches. Unlike their client, this loads quickly."""

from __future__ import annotations

import os
import re
from typing import Final, NamedTuple

from msgspec import Struct

from nokv.errors import ConfigError

CACHES_ENV: Final = "NOKV_SHARED_CACHE"
AUTHORITY_ENV: Final = "NOKV_SHARED_CACHE_CA"
COPIES_ENV: Final = "NOKV_SHARED_CACHE_COPIES"
PORT: Final = 7401

_ADDRESS: Final = re.compile(
    r"(?:https://)?([\w.-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?", re.ASCII
)


class SharedSettings(NamedTuple):
    """The caches of a client."""

    addresses: tuple[str, ...]
    authority: str
    """A file with certificates to trust, beside those of the system."""
    copies: int


class SharedCounts(Struct):
    """The reads of one client."""

    hits: int = 0
    hit_bytes: int = 0
    misses: int = 0
    """A cache has fetched their object."""
    bypassed: int = 0
    """The client has read the bucket."""
    refills: int = 0
    failures: int = 0
    error: str = ""
    """The reason of the last failure."""


def find_shared() -> SharedSettings | None:
    """Return the caches that the environment names. Raises ConfigError."""
    addresses = set()
    for text in os.environ.get(CACHES_ENV, "").lower().replace(",", " ").split():
        if (found := _ADDRESS.fullmatch(text)) is None or not 0 < int(found[2] or PORT) < 65_536:
            raise ConfigError(f"{CACHES_ENV} contains {text!r}", hint="write HOST:PORT,HOST:PORT")
        addresses.add(f"{found[1]}:{found[2] or PORT}")
    if not addresses:
        return None
    copies = os.environ.get(COPIES_ENV, "").strip() or "1"
    if not re.fullmatch("[1-9][0-9]{0,3}", copies):
        raise ConfigError(f"{COPIES_ENV} is {copies!r}", hint="write a number from 1 on")
    authority = (os.environ.get(AUTHORITY_ENV) or os.environ.get("NOKV_TLS_CA", "")).strip()
    authority = authority and os.path.abspath(os.path.expanduser(authority))  # noqa: PTH100, PTH111
    return SharedSettings(tuple(addresses), authority, min(int(copies), len(addresses)))
