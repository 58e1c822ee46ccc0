"""Hands connections over between the shard processes of a node.

Shard 0's process listens on the node's ports, because a further shard should need no port of its
own. The beginning of a connection names the shard: the server name of its TLS handshake, or else
its first frame. The shard's process gets the socket and everything that was read from it.
"""

from __future__ import annotations

import array
import asyncio
import errno
import logging
import os
import re
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from itertools import groupby, islice
from pathlib import Path
from typing import Final, NamedTuple

from nokv.errors import TooLarge
from nokv.server.datadir import SIGNER_FOLDER, home, shard_of_group
from nokv.server.net.descriptors import limits
from nokv.wire.framing import FrameParser
from nokv.wire.rpc import SIGNER
from nokv_replication import ReplicationError
from nokv_replication.frames import decode_hello
from nokv_replication.net.connection import HELLO_MAX_BYTES

log = logging.getLogger("nokv.door")

NAME: Final = "door"
"""The socket of a shard's process, in the shard's directory."""

FIRST_BYTES_MAX: Final = 64 * 1024
"""Maximum size of what was read from a connection that is passed on."""

PATIENCE_S: Final = 5.0
"""How long a connection waits for a process that is starting, or has too many to take."""

START_S: Final = 20.0
"""No connection waits for a process that has not started after so long."""

PAUSE_S: Final = 0.01

SOCKETS_A_MESSAGE: Final = 32
"""By default, Linux queues only ten messages for a process."""

REASON_BYTES_MAX: Final = 1024
"""Maximum size of a reason in a report."""

_NO_PROCESS: Final = frozenset({errno.ENOENT, errno.ECONNREFUSED, errno.ENOTDIR})
_SERVER_NAME: Final = re.compile(r"shard-(\d{1,3})")


_REPORT: Final = 255
"""First byte of a report, where a connection has its port."""


class Port(IntEnum):
    """A port of the node."""

    PEER = 0
    RPC = 1


# ---------------------------------------------------------------- which shard


class ServerNames:
    """Finds the shard that a TLS client asks for."""

    def __init__(self) -> None:
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.sni_callback = self._found
        self._name: str | None = None

    def _found(self, _socket: object, name: str | None, _context: object) -> int:
        self._name = name or ""
        return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME  # ends this handshake

    def shard(self, hello: bytes) -> int | None:
        """Return the shard that the first bytes of a connection name, 0 if they name none.

        Return None if more bytes are needed.
        """
        incoming = ssl.MemoryBIO()
        incoming.write(hello)
        self._name = None
        try:
            self._context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
        except ssl.SSLWantReadError:
            return None
        except ssl.SSLError:  # by `_found`, or this is not TLS
            pass
        named = _SERVER_NAME.fullmatch(self._name or "")
        return int(named[1]) if named else 0


# ---------------------------------------------------------------- passing on


class _Waiting(NamedTuple):
    message: bytes
    fd: int
    end_s: float


class Outbox:
    """The connections on their way to other processes of the node."""

    def __init__(self) -> None:
        self._by_folder: dict[Path, deque[_Waiting]] = {}
        self._absent_s: dict[Path, float] = {}
        """Since when connections have waited in vain for a process to run."""
        self._room = limits().queued

    def pass_on(
        self,
        folder: Path,
        port: Port,
        fd: int,
        first: bytes,
        start: Callable[[], None] | None = None,
    ) -> bool:
        """Pass a connection to the process in `folder`. If it does not run, `start` may start it.

        `first` is all that was read from the connection. Return False if no process takes it. The
        caller must close its own copy of the socket.
        """
        if len(first) > FIRST_BYTES_MAX:
            return False
        loop, message = asyncio.get_running_loop(), bytes([port]) + first
        if folder not in self._by_folder:
            try:
                _send_message(folder, [message], fd)
            except OSError as error:
                if error.errno in _NO_PROCESS:
                    if start is None:
                        return False
                    start()
                else:
                    self._absent_s.pop(folder, None)
            else:
                self._absent_s.pop(folder, None)
                return True
        absent_s = self._absent_s.get(folder)
        if absent_s is not None and (start is None or loop.time() >= absent_s + START_S):
            return False
        if folder not in self._by_folder:
            self._by_folder[folder] = deque()
            loop.call_later(PAUSE_S, self._send_waiting, folder)
        if self._room:  # otherwise the client connects again
            self._by_folder[folder].append(_Waiting(message, os.dup(fd), loop.time() + PATIENCE_S))
            self._room -= 1
        return True

    def _send_waiting(self, folder: Path) -> None:
        loop, waiting = asyncio.get_running_loop(), self._by_folder[folder]
        while waiting:
            groups = groupby(islice(waiting, SOCKETS_A_MESSAGE), lambda one: one.message)
            message, equal = next(groups)
            fds = [one.fd for one in equal]
            try:
                _send_message(folder, [message], *fds)
                self._absent_s.pop(folder, None)
            except OSError as error:
                if error.errno in _NO_PROCESS:
                    self._absent_s.setdefault(folder, loop.time())
                if loop.time() < waiting[0].end_s:
                    loop.call_later(PAUSE_S, self._send_waiting, folder)
                    return
                log.info("closed a connection that %s does not take: %s", folder.name, error)
                del fds[1:]  # the others may have time left
            for _ in fds:
                os.close(waiting.popleft().fd)
                self._room += 1
        del self._by_folder[folder]


def report(folder: Path, shard: int, reason: str, metrics: bytes = b"") -> None:
    """Report to shard 0's process, in `folder`, why a shard is not ready, or an empty string.

    `metrics` are the shard's own, if there are new ones. Too many are left out.
    """
    first = reason.replace("\n", " ").encode()[:REASON_BYTES_MAX]
    room = FIRST_BYTES_MAX - REASON_BYTES_MAX - 2
    with suppress(OSError):  # it may not listen yet
        rest = metrics if len(metrics) <= room else b""
        _send_message(folder, [bytes([_REPORT, shard]), first, b"\n", rest])


def _send_message(folder: Path, message: list[bytes], *fds: int) -> None:
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
    directory = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.settimeout(0)
            sender.sendmsg(message, rights, 0, _address(directory))
    finally:
        os.close(directory)


class HandoffSender:
    """Hands connections from shard 0's process to the node's other shards, and to its signer.

    `start_signer` is called when a client asks for a signer that does not run.
    """

    def __init__(
        self,
        data_dir: Path,
        cluster: str,
        *,
        tls: bool,
        start_signer: Callable[[], None] = lambda: None,
    ) -> None:
        self._start_signer = start_signer
        self._outbox = Outbox()
        self._data_dir = data_dir
        self._cluster = cluster
        self._names = ServerNames() if tls else None
        self.password_bytes = 0
        """Length of what follows a peer's hello. The shard's process checks it."""

    def pass_client_on(self, shard: int, fd: int, first: bytes) -> bool:
        """Pass a client's connection on. Return whether the shard has a process here."""
        if shard == SIGNER:
            folder = self._data_dir / SIGNER_FOLDER
            return self._outbox.pass_on(folder, Port.RPC, fd, first, self._start_signer)
        return shard > 0 and self._outbox.pass_on(home(self._data_dir, shard), Port.RPC, fd, first)

    def pass_peer_on(self, fd: int, first: bytes) -> bool | None:
        """Pass a peer's connection on, if its first bytes name another shard.

        Return whether they do, or None if more bytes are needed. A peer of a shard without a
        process dials again.
        """
        shard = self._named(first) if self._names is None else self._names.shard(first)
        if shard:
            self._outbox.pass_on(home(self._data_dir, shard), Port.PEER, fd, first)
        return None if shard is None else shard > 0

    def _named(self, first: bytes) -> int | None:
        try:
            for hello in FrameParser(HELLO_MAX_BYTES).feed(first):
                group = decode_hello(hello[: len(hello) - self.password_bytes]).cluster
                return shard_of_group(self._cluster, group)
        except TooLarge, ReplicationError:  # shard 0 refuses it
            return 0
        return None


class HandoffReceiver:
    """Receives the connections for one shard.

    Args:
        folder: the shard's directory.
        take: called with the port, the socket and what was read from it.
        on_report: called with the shard, the reason and the metrics of a `report`.
    """

    def __init__(
        self,
        folder: Path,
        take: Callable[[Port, socket.socket, bytes], None],
        on_report: Callable[[int, str, str], None] | None = None,
    ) -> None:
        self._folder = folder
        self._take = take
        self._on_report = on_report
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)

    def open(self) -> None:
        """Begin to receive. Raises OSError."""
        with suppress(FileNotFoundError):
            (self._folder / NAME).unlink()  # of the last process
        directory = os.open(self._folder, os.O_PATH | os.O_DIRECTORY)
        try:
            self._socket.bind(_address(directory))
        finally:
            os.close(directory)
        self._socket.settimeout(0)
        asyncio.get_running_loop().add_reader(self._socket.fileno(), self._readable)

    def close(self) -> None:
        """Receive nothing more."""
        asyncio.get_running_loop().remove_reader(self._socket.fileno())
        self._socket.close()

    def _readable(self) -> None:
        while True:
            try:
                data, fds, _, _ = socket.recv_fds(
                    self._socket, FIRST_BYTES_MAX + 1, SOCKETS_A_MESSAGE
                )
            except BlockingIOError:
                return
            for fd in fds:
                self._take(Port(data[0]), socket.socket(fileno=fd), data[1:])
            if data[:1] == bytes([_REPORT]) and self._on_report is not None:
                reason, _, metrics = data[2:].decode(errors="replace").partition("\n")
                self._on_report(data[1], reason, metrics)


def _address(directory: int) -> str:
    """Return a short path of the socket in an open directory: the system allows 107 bytes."""
    return f"/proc/self/fd/{directory}/{NAME}"
