"""`/dev/fuse` in the simulation: encodes the kernel's requests, and decodes the mount's replies."""

from __future__ import annotations

import asyncio
import contextvars
import errno
import random
from collections.abc import Callable, Iterator
from itertools import count
from struct import Struct
from typing import NamedTuple

from tests.simulation.whole.loop import Loop

from nokv.objects.interface import Data
from nokv_fuse.kernel.protocol import HEADER, LAYOUTS, Opcode
from nokv_fuse.values import SENT_NS, os_error

# The replies, as linux/fuse.h has them. Only the fields that the kernel needs are unpacked.
_ATTRIBUTES = "8xQ44xI24x"
_ENTRY = Struct("<Q8xQQII" + _ATTRIBUTES)
_GETATTR = Struct("<QI4x" + _ATTRIBUTES)
_OPENED = Struct("<QI4x")
_DIRENT = Struct("<8xQI4x")


class Attributes(NamedTuple):
    size: int
    mode: int
    valid_s: float


class Entry(NamedTuple):
    node: int
    """0: the name is absent, or a listing has no attributes of it."""
    name_s: float
    attributes: Attributes


def entry_of(reply: bytes, offset: int = 0) -> Entry:
    node, name_s, valid_s, name_ns, valid_ns, size, mode = _ENTRY.unpack_from(reply, offset)
    return Entry(node, name_s + name_ns / 1e9, Attributes(size, mode, valid_s + valid_ns / 1e9))


def attributes_of(reply: bytes) -> Attributes:
    valid_s, valid_ns, size, mode = _GETATTR.unpack(reply)
    return Attributes(size, mode, valid_s + valid_ns / 1e9)


def opened_of(reply: bytes) -> tuple[int, int]:
    """Return the handle and the flags of OPEN, OPENDIR or CREATE."""
    return _OPENED.unpack(reply[-_OPENED.size :])


def names_of(reply: bytes) -> Iterator[tuple[bytes, int, Entry]]:
    """Yield each name of READDIRPLUS, with the position after it."""
    offset = 0
    while offset < len(reply):
        cookie, length = _DIRENT.unpack_from(reply, offset + _ENTRY.size)
        start = offset + _ENTRY.size + _DIRENT.size
        yield reply[start : start + length], cookie, entry_of(reply, offset)
        offset = start + length + -length % 8


class Connection:
    """Create it in the mount's process. Requests arrive in order, and wait while it is paused."""

    def __init__(self, loop: Loop, rng: random.Random, uid: int) -> None:
        self.receive: Callable[[memoryview], None] = lambda _: None
        self.is_aborted = False
        self.context = contextvars.copy_context()
        self._loop = loop
        self._rng = rng
        self._user = uid, uid
        self._numbers = count(2, 2)
        self._waiting: dict[int, asyncio.Future[tuple[bytes, int]]] = {}
        self._arrives_s = 0.0

    def delay_s(self) -> float:
        """Return how long a thread needs to wake up."""
        return 10 ** self._rng.uniform(-5.3, -3)

    def send(self, opcode: Opcode, node: int, pid: int, *fields: int | bytes) -> int:
        """Send a request, and return its number. Its fields are those of `LAYOUTS`."""
        layout, unique = LAYOUTS[opcode], next(self._numbers)
        body = layout.numbers.pack(*(one for one in fields if isinstance(one, int)))
        body += b"".join(one + b"\0" * bool(layout.names) for one in fields if type(one) is bytes)
        header = HEADER.pack(HEADER.size + len(body), opcode, unique, node, *self._user, pid, 0, 0)
        now_s = self._loop.now_s
        self._arrives_s = max(self._arrives_s + 1e-9, now_s + self.delay_s())
        self._loop.call_at(
            self._arrives_s, self._arrive, header + body, int(now_s * 1e9), context=self.context
        )
        return unique

    def _arrive(self, message: bytes, sent_ns: int) -> None:
        SENT_NS.set(sent_ns)
        self.receive(memoryview(message))

    async def ask(
        self, opcode: Opcode, node: int, pid: int, *fields: int | bytes, alarm_s: float = 0.0
    ) -> bytes:
        """Return the reply to a request, or raise its error. `alarm_s`: a signal comes then."""
        if self.is_aborted:
            raise os_error(errno.ENOTCONN)
        unique = self.send(opcode, node, pid, *fields)
        answer = self._waiting[unique] = self._loop.create_future()
        if alarm_s and not (await asyncio.wait([answer], timeout=alarm_s))[0]:
            self.send(Opcode.INTERRUPT, 0, pid, unique)
        data, error = await answer
        await asyncio.sleep(self.delay_s())
        if error:
            raise os_error(error)
        return data

    def reply(self, unique: int, data: Data, error: int) -> bool:
        """Take the mount's answer, as `Device.reply` does."""
        self._waiting.pop(unique).set_result((bytes(data), error))
        return True

    def abort(self) -> None:
        """Fail all requests, because the mount's process has ended."""
        self.is_aborted = True
        for unique in list(self._waiting):
            self.reply(unique, b"", errno.ENOTCONN)
