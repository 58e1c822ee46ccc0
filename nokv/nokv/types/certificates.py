"""Revoked client certificates, which shard 0 lists (docs/reference/rules.md: Certificates)."""

from __future__ import annotations

from typing import ClassVar

from nokv.types.formats import REVOKED_FORMAT
from nokv.types.values import Lenient, Strict


class RevokeCertificate(Strict, frozen=True, tag=190):
    """Shard 0: refuse a client's certificates for ever; operators only. Result: Done.

    The command needs no session, and may be repeated.
    """

    SINCE: ClassVar[int] = REVOKED_FORMAT

    name: str
    serial: str = ""
    """Of one certificate, as `plain_serial` returns it; empty: all that have the name."""


class Revocation(Lenient, frozen=True):
    """An entry of the list. Key META (b"revoked/", position from 0)."""

    name: str
    serial: str
    """Empty if all certificates with the name are revoked."""
    wall_ns: int


class ListRevoked(Strict, frozen=True, tag=190):
    """Shard 0: list a page of revocations, oldest first; operators only. Reply: RevokedReply."""

    SINCE: ClassVar[int] = REVOKED_FORMAT

    first: int = 0


class RevokedReply(Lenient, frozen=True, tag=190):
    """At most PAGE_MAX revocations. An empty page is the last one."""

    rows: tuple[Revocation, ...]


def plain_serial(text: str) -> str:
    """Return a hexadecimal serial number in lower case, without colons and leading zeros."""
    return text and (text.lower().removeprefix("serial=").replace(":", "").lstrip("0") or text[-1])
