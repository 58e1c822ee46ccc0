"""The body of a request: decode `aws-chunked`, and verify length, signatures and checksums."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing
from typing import Final

from nokv.gateway.protocol import checksums
from nokv.gateway.protocol.checksums import HEADER, Checksum
from nokv.gateway.protocol.errors import S3Error, not_implemented
from nokv.gateway.protocol.messages import Request, number
from nokv.gateway.protocol.signatures import UNSIGNED, Signature
from nokv.types.limits import BLOCK_BYTES

SMALL_BYTES: Final = 256 * 1024
"""A body up to this size needs no thread for its checksums, and no turn for its memory."""
LINE_BYTES_MAX: Final = 1024
TRAILER_LINES_MAX: Final = 8

_SIGNED: Final = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
_FORMS: Final = (_SIGNED, f"{_SIGNED}-TRAILER", "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
_CHUNK: Final = re.compile(r"([0-9a-fA-F]{1,16})(?:;chunk-signature=(\w*))?\r\n")


class Contents:
    """A stream of `size` bytes. After its last block, it has an ETag and a checksum."""

    def __init__(
        self, pieces: AsyncGenerator[memoryview], size: int, algorithm: str, *more: str
    ) -> None:
        self.size, self.algorithm, self._pieces = size, algorithm, pieces
        self._hashes = {one: checksums.new_hash(one) for one in ("md5", algorithm, *more) if one}

    @property
    def etag(self) -> str:
        """The MD5 in hex."""
        return self._hashes["md5"].digest().hex()

    @property
    def checksum(self) -> Checksum:
        """The checksum; empty without an algorithm."""
        name = self.algorithm
        return checksums.encoded(name, self._hashes[name].digest()) if name else Checksum()

    async def blocks(self) -> AsyncIterator[bytes]:
        """Yield the bytes in blocks of the store. Only the last one is short, and may be empty.

        An error of the whole body is raised before that block.
        """
        block = bytearray()
        async with aclosing(self._pieces):
            async for piece in self._pieces:
                rest = piece
                while len(rest) >= (room := BLOCK_BYTES - len(block)):
                    block += rest[:room]
                    rest = rest[room:]
                    yield await self._take(block)
                block += rest
        last = await self._take(block)
        self._verify()
        yield last

    async def whole(self) -> bytes:
        """Return all bytes."""
        return b"".join([block async for block in self.blocks()])

    async def _take(self, block: bytearray) -> bytes:
        data = bytes(block)
        block.clear()
        if len(data) > SMALL_BYTES:
            await asyncio.gather(
                *(asyncio.to_thread(h.update, data) for h in self._hashes.values())
            )
        else:
            for one in self._hashes.values():
                one.update(data)
        return data

    def _verify(self) -> None:
        """Raise an error if the bytes are not the expected ones."""


class Payload(Contents):
    """The body of a request.

    Args:
        request, signature: the request, and its verified signature.
        size_max: the limit of the decoded body.
        algorithm: the checksum to compute if the request names none.
    """

    def __init__(
        self, request: Request, signature: Signature, size_max: int, algorithm: str = ""
    ) -> None:
        headers, self._request, self._signature = request.headers, request, signature
        self._form = form = headers.get("x-amz-content-sha256", UNSIGNED)
        self._size_max, self._rest = size_max, memoryview(b"")
        self._expected: list[tuple[str, bytes, str]] = []
        """Algorithm, digest, and the code of the error."""
        if re.fullmatch(r"[0-9a-fA-F]{64}", form):
            self._expected.append(("sha256", bytes.fromhex(form), "XAmzContentSHA256Mismatch"))
        elif form not in (UNSIGNED, *_FORMS):
            if form.startswith("STREAMING-"):
                raise not_implemented(form)
            raise S3Error("InvalidArgument", f"x-amz-content-sha256 is not valid: {form!r}")
        if "content-md5" in headers:
            digest = checksums.digest_of(Checksum("md5", headers["content-md5"]), "InvalidDigest")
            self._expected.append(("md5", digest, "BadDigest"))
        given = checksums.given_in(headers)
        if given.algorithm:
            self._expect(given)
        self._trailer = checksums.known(
            headers.get("x-amz-trailer", "").lower().removeprefix(HEADER)
        )
        if self._trailer and (given.algorithm or not form.endswith("-TRAILER")):
            raise S3Error("InvalidRequest", "x-amz-trailer does not fit the other headers")
        name = "x-amz-decoded-content-length"
        if form not in _FORMS:
            if name in headers and headers[name] != headers.get("content-length"):
                raise S3Error("InvalidRequest", "aws-chunked needs a STREAMING-* content hash")
            name = "content-length"
        elif name not in headers:
            raise S3Error("MissingContentLength", f"the header {name} is missing")
        self._is_sized = name in headers or "transfer-encoding" not in headers
        size = number(name, headers.get(name, "0")) if self._is_sized else size_max
        if size > size_max:
            raise self._too_large()
        algorithm = given.algorithm or self._trailer or algorithm
        super().__init__(self._counted(), size, algorithm, *(one[0] for one in self._expected))

    def _too_large(self) -> S3Error:
        return S3Error("EntityTooLarge", f"the body may have at most {self._size_max} bytes")

    def _expect(self, checksum: Checksum) -> None:
        self._expected.append((checksum.algorithm, checksums.digest_of(checksum), "BadDigest"))

    def _verify(self) -> None:
        for algorithm, digest, code in self._expected:
            if self._hashes[algorithm].digest() != digest:
                raise S3Error(code, f"the body does not match its {algorithm.upper()}")

    async def _counted(self) -> AsyncGenerator[memoryview]:
        left = self.size
        async with aclosing(self._chunks() if self._form in _FORMS else self._plain()) as pieces:
            async for piece in pieces:
                left -= len(piece)
                if left < 0:
                    break
                yield piece
        if left and self._is_sized:
            raise S3Error("IncompleteBody", f"the body does not have {self.size} bytes")
        if left < 0:
            raise self._too_large()
        self.size -= left  # without a length, it was the limit

    async def _plain(self) -> AsyncGenerator[memoryview]:
        while piece := await self._request.receive():
            yield memoryview(piece)

    async def _chunks(self) -> AsyncGenerator[memoryview]:
        is_signed, size = self._form.startswith(_SIGNED), -1
        while size:
            head = _CHUNK.fullmatch(await self._line())
            if head is None:
                raise _malformed()
            size = left = int(head[1], 16)
            digest = hashlib.sha256()
            while left:
                if not await self._fill():
                    raise _malformed()
                piece, self._rest = self._rest[:left], self._rest[left:]
                left -= len(piece)
                if is_signed:
                    digest.update(piece)
                yield piece
            if size and await self._line() != "\r\n":
                raise _malformed()
            if is_signed:
                self._signature.check_chunk(head[2] or "", digest.hexdigest())
        lines = [(await self._line()).strip() for _ in range(TRAILER_LINES_MAX)]
        if await self._fill():
            raise _malformed()
        self._end(filter(None, lines))

    def _end(self, lines: Iterable[str]) -> None:
        """Verify the trailer, and expect its checksum."""
        pairs = (line.partition(":") for line in lines)
        trailer = {name.lower(): value.strip() for name, _, value in pairs}
        if self._form == f"{_SIGNED}-TRAILER":
            given = trailer.pop("x-amz-trailer-signature", "")
            text = "".join(f"{name}:{value}\n" for name, value in trailer.items())
            self._signature.check_trailer(given, text.encode())
        announced = [HEADER + self._trailer] if self._trailer else []
        if list(trailer) != announced:
            raise S3Error("MalformedTrailerError", "the trailer is not that of x-amz-trailer")
        if trailer:
            self._expect(checksums.given_in(trailer))

    async def _fill(self) -> bool:
        self._rest = self._rest or memoryview(await self._request.receive())
        return bool(self._rest)

    async def _line(self) -> str:
        """Return the next line with its end; empty at the end of the body."""
        line = b""
        while not line.endswith(b"\n") and await self._fill():
            text, end, _ = bytes(self._rest[:128]).partition(b"\n")
            line, self._rest = line + text + end, self._rest[len(text) + len(end) :]
            if len(line) > LINE_BYTES_MAX:
                raise _malformed()
        return line.decode("latin-1")


def _malformed() -> S3Error:
    return S3Error("IncompleteBody", "the aws-chunked body is cut or malformed")
