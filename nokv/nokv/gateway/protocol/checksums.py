"""The checksums of S3, for single bodies and for objects that consist of parts."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

import anycrc
import xxhash

from nokv.gateway.protocol.errors import S3Error, not_implemented

HEADER: Final = "x-amz-checksum-"
FULL: Final = "FULL_OBJECT"
COMPOSITE: Final = "COMPOSITE"
SIZES: Final = {"crc32": 4, "crc32c": 4, "crc64nvme": 8, "md5": 16}
SIZES.update(sha1=20, sha256=32, sha512=64, xxhash64=8, xxhash3=8, xxhash128=16)
CRCS: Final = {
    name.replace("-", "").lower(): anycrc.Model(name) for name in ("CRC32", "CRC32C", "CRC64-NVME")
}
_XXHASHES: Final[dict[str, Callable[[], Hash]]] = {
    "xxhash64": xxhash.xxh64,
    "xxhash3": xxhash.xxh3_64,
    "xxhash128": xxhash.xxh3_128,
}


class Checksum(NamedTuple):
    """A checksum in base64. A composite one ends in a dash and the number of parts."""

    algorithm: str = ""
    value: str = ""

    @property
    def kind(self) -> str | None:
        """FULL or COMPOSITE; None without a value."""
        return (COMPOSITE if "-" in self.value else FULL) if self.value else None

    @property
    def headers(self) -> dict[str, str]:
        """The headers that report it."""
        return (
            {HEADER + self.algorithm: self.value, f"{HEADER}type": self.kind} if self.kind else {}
        )

    @property
    def fields(self) -> dict[str, str]:
        """The XML element that reports it."""
        return {f"Checksum{self.algorithm.upper()}": self.value} if self.value else {}


class Hash(Protocol):
    """A checksum that is being computed."""

    def update(self, data: bytes, /) -> None:
        """Add bytes."""

    def digest(self) -> bytes:
        """Return the checksum."""


class _Crc:
    def __init__(self, algorithm: str) -> None:
        self._algorithm, self._value = algorithm, 0

    def update(self, data: bytes) -> None:
        self._value = CRCS[self._algorithm].calc(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(SIZES[self._algorithm])


def new_hash(algorithm: str) -> Hash:
    """Begin a checksum."""
    if algorithm in _XXHASHES:
        return _XXHASHES[algorithm]()
    return _Crc(algorithm) if algorithm in CRCS else hashlib.new(algorithm, usedforsecurity=False)


def known(algorithm: str) -> str:
    """Return the name of an algorithm in lower case. It may be empty."""
    if algorithm and algorithm.lower() not in SIZES:
        raise not_implemented(f"the checksum {algorithm!r}")
    return algorithm.lower()


def given_in(headers: Mapping[str, str]) -> Checksum:
    """Return the checksum in the headers of a request, which may be empty."""
    found = [Checksum(one, headers[HEADER + one]) for one in SIZES if HEADER + one in headers]
    if len(found) > 1:
        raise S3Error("InvalidRequest", f"a request may have only one header {HEADER}*")
    return found[0] if found else Checksum()


def digest_of(checksum: Checksum, code: str = "InvalidRequest") -> bytes:
    """Return the bytes of a checksum, or raise the error with this code."""
    with suppress(ValueError):
        digest = base64.b64decode(checksum.value, validate=True)
        if len(digest) == SIZES[checksum.algorithm]:
            return digest
    raise S3Error(code, f"{checksum.value!r} is not a {checksum.algorithm.upper()} in base64")


def encoded(algorithm: str, digest: bytes, suffix: str = "") -> Checksum:
    """Return the checksum with these bytes."""
    return Checksum(algorithm, base64.b64encode(digest).decode() + suffix)


def combined(algorithm: str, kind: str, parts: Sequence[tuple[Checksum, int]]) -> Checksum:
    """Return the checksum of an object from the checksums and sizes of its parts."""
    if kind == COMPOSITE:
        whole = new_hash(algorithm)
        whole.update(b"".join(digest_of(one) for one, _ in parts))
        return encoded(algorithm, whole.digest(), f"-{len(parts)}")
    value = 0
    for one, size in parts:
        value = CRCS[algorithm].combine(value, int.from_bytes(digest_of(one)), size)
    return encoded(algorithm, value.to_bytes(SIZES[algorithm]))
