"""The connection to the kernel: agree on features, receive requests, send replies."""

from __future__ import annotations

import asyncio
import errno
import io
import logging
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import Final, NamedTuple

from nokv.errors import ConfigError
from nokv.host import mounts
from nokv.objects.interface import Data
from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.notifications import Notifications, look_up
from nokv_fuse.kernel.notifier import Notifier
from nokv_fuse.kernel.protocol import InitFlag, Opcode
from nokv_fuse.metadata.nodes import Name, Node
from nokv_fuse.values import PAGE_BYTES, READ_AHEAD_BYTES, SENT_NS

WRITE_BYTES: Final = 1 << 20
"""The largest WRITE and READ; the kernel splits longer ones."""
BACKGROUND: Final = 64
"""How many read-aheads and releases the kernel may send at once, at least."""
BURST: Final = 16
"""How many requests are read before the event loop does something else."""
LARGE_BYTES: Final = 128 << 10
"""It also does so after a request of this size, because copying takes time."""

WANTED: Final = (
    InitFlag.ASYNC_READ
    | InitFlag.POSIX_LOCKS
    | InitFlag.FLOCK_LOCKS
    | InitFlag.ATOMIC_O_TRUNC
    | InitFlag.BIG_WRITES
    | InitFlag.DONT_MASK
    | InitFlag.DO_READDIRPLUS
    | InitFlag.ASYNC_DIO
    | InitFlag.PARALLEL_DIROPS
    | InitFlag.POSIX_ACL
    | InitFlag.MAX_PAGES
    | InitFlag.HANDLE_KILLPRIV_V2
    | InitFlag.INIT_EXT
    | InitFlag.DIRECT_IO_ALLOW_MMAP
)
LACKING: Final = {
    InitFlag.DIRECT_IO_ALLOW_MMAP: "files that are open for appending cannot be mapped (Linux 6.6)",
}
"""The warning for each flag that an old kernel lacks."""

SKIPPED: Final = {
    Opcode.OPEN: InitFlag.NO_OPEN_SUPPORT,
    Opcode.OPENDIR: InitFlag.NO_OPENDIR_SUPPORT,
    Opcode.FLUSH: InitFlag(0),
}
"""The requests that a snapshot does not need, and the flag of a kernel that can skip each."""

_LOG: Final = logging.getLogger("nokv.mount")


def offered_by(kernel: protocol.Init) -> tuple[int, list[str]]:
    """Return the flags that a kernel offers, and a warning for each missing feature.

    Raises:
        ConfigError: it is too old.
    """
    if (kernel.major, kernel.minor) < (protocol.MAJOR, protocol.MINOR_MIN):
        raise ConfigError("this kernel is too old for nokv mount", hint="use Linux 5.15 or later")
    offered = kernel.flags | int.from_bytes(kernel.more[:4], "little") << 32
    return offered, [text for flag, text in LACKING.items() if not offered & flag]


class Agreed(NamedTuple):
    """The result of INIT, which holds for the life of a connection."""

    skipped: tuple[int, ...]
    """The requests that the kernel does without, once they got ENOSYS."""
    prunes: bool
    """Whether it knows NOTIFY_PRUNE."""
    resends: bool
    """Whether it can queue the requests again that a process has read (Linux 6.9)."""


class Device:
    """A mounted filesystem, seen from the process that answers for it.

    This process must never touch the mounted directory: it would wait for itself.
    """

    def __init__(
        self,
        source: str,
        directory: str,
        flags: int = 0,
        *,
        kernel_checks: bool = True,
        shared: bool = True,
        made: mounts.Made | None = None,
        is_immutable: bool = False,
        agreed: Agreed | None = None,
        background: int = BACKGROUND,
    ) -> None:
        """Mount `directory`, and agree with the kernel on what both support.

        Args:
            source: what df(1) shows as the filesystem.
            directory: an absolute path.
            flags, kernel_checks, shared: as for `mounts.mount`.
            made: a mount of another namespace, to use instead.
            is_immutable: nothing ever changes, and the kernel alone checks the permissions.
            agreed: an earlier process has served `made`, with this result of INIT.
            background: how many read-aheads, releases and writes of mappings may be in flight.

        Raises:
            ConfigError: this machine or user cannot mount.
        """
        self.directory = directory
        self.warnings: list[str] = []
        """Warnings about features that this kernel or machine lacks."""
        self.after_burst: Callable[[], None] = lambda: None
        """Called after the requests that were read together."""
        self._buffer = memoryview(bytearray(WRITE_BYTES + 2 * protocol.BLOCK_BYTES))
        if made is None:
            fd = mounts.mount(source, directory, flags, kernel_checks=kernel_checks, shared=shared)
            made = mounts.Made(fd, mounts.device_of(directory))
        self.made: Final = made
        self._fd = made.connection
        self._wanted = WANTED if kernel_checks else WANTED & ~InitFlag.POSIX_ACL
        self._is_immutable = is_immutable
        if is_immutable:  # without OPEN, only SETATTR can refuse O_TRUNC
            self._wanted = self._wanted & ~InitFlag.ATOMIC_O_TRUNC | InitFlag.CACHE_SYMLINKS
        if agreed is None:
            try:
                agreed = self._negotiate(background)
            except BaseException:
                os.close(self._fd)
                mounts.unmount(directory, force=True)
                raise
            self._read_ahead(made.device)
        self.agreed: Final = agreed
        self._ended = asyncio.get_running_loop().create_future()
        self._notifier = Notifier[int](
            lambda node: os.write(self._fd, protocol.encode_inval_inode(node))
        )
        self._ends = Notifier[tuple[int, int, int, bytes]](self._drop_end)
        self._forgetter = Notifier[tuple[bytes, ...]](self._notify)
        self.notifications: Final = Notifications(
            self.invalidate,
            self.drop_end,
            self.forget_attributes,
            self.forget_files,
            self.forget_names,
            partial(look_up, directory),
        )
        self._copying = ThreadPoolExecutor(2, "reply")
        if shared and not mounts.is_shared():
            self.warnings.append(mounts.NOT_SHARED)

    def _negotiate(self, background: int) -> Agreed:
        length = os.readv(self._fd, [self._buffer])
        message = self._buffer[:length]
        header = protocol.decode_header(message)
        assert header.opcode == Opcode.INIT
        asked: protocol.Init = protocol.decode(header, message)
        offered, warnings = offered_by(asked)
        self.warnings += warnings
        skipped = tuple(opcode for opcode, flag in SKIPPED.items() if offered & flag == flag)
        answer = protocol.encode_init(
            min(asked.minor, protocol.MINOR),
            *(READ_AHEAD_BYTES, self._wanted & offered, WRITE_BYTES, background),
        )
        self.reply(header.unique, answer)
        prunes, resends = asked.minor >= protocol.MINOR_PRUNE, bool(offered & InitFlag.HAS_RESEND)
        return Agreed(skipped if self._is_immutable else (), prunes, resends)

    def _read_ahead(self, device: str) -> None:
        """Raise the mount's read-ahead. INIT can only lower the kernel's 128 KiB."""
        setting = Path(f"/sys/class/bdi/{device}/read_ahead_kb")
        try:
            setting.write_text(str(READ_AHEAD_BYTES >> 10))
        except OSError as error:
            self.warnings.append(f"large files are read more slowly: {error}")

    # ------------------------------------------------------------ requests and replies

    async def serve(self, receive: Callable[[memoryview], None]) -> None:
        """Pass every request to `receive`, until the directory is unmounted.

        The message is valid only during the call.
        """
        loop, ended = asyncio.get_running_loop(), self._ended
        empty_ns = 0  # when no request was waiting
        read, buffer = io.FileIO(self._fd, closefd=False).readinto, self._buffer

        def readable() -> None:
            nonlocal empty_ns
            SENT_NS.set(empty_ns)
            try:
                for _ in range(BURST):
                    now_ns = time.monotonic_ns()
                    length = read(buffer)
                    if length is None:
                        empty_ns = now_ns
                        break
                    receive(buffer[:length])
                    if length >= LARGE_BYTES:
                        break
            except OSError as error:
                if error.errno == errno.ENOENT:  # the request was interrupted before it was read
                    return
                loop.remove_reader(self._fd)
                if ended.done():
                    return
                if error.errno in {errno.ENODEV, errno.ECONNABORTED}:
                    ended.set_result(None)
                else:
                    ended.set_exception(error)
            finally:
                self.after_burst()

        os.set_blocking(self._fd, False)
        self._readable = readable
        self.resume()
        await ended

    def pause(self) -> None:
        """Leave new requests in the kernel until `resume`."""
        asyncio.get_running_loop().remove_reader(self._fd)

    def resume(self) -> None:
        """Read requests, unless the mount has ended."""
        if not self._ended.done():
            asyncio.get_running_loop().add_reader(self._fd, self._readable)

    def read_some(self) -> None:
        """Read a few requests during a pause."""
        if not self._ended.done():
            self._readable()

    @property
    def is_notifying(self) -> bool:
        """Whether a notification is in flight. The kernel may need replies before it takes it."""
        return any(one.is_busy for one in (self._notifier, self._ends, self._forgetter))

    def finish_replies(self) -> None:
        """Block until the threads have sent all large replies."""
        self._copying.shutdown()
        self._copying = ThreadPoolExecutor(2, "reply")

    def stop(self) -> None:
        """End `serve`. Programs that still use the mount wait until `close`."""
        asyncio.get_running_loop().remove_reader(self._fd)
        if not self._ended.done():
            self._ended.set_result(None)

    def reply(self, unique: int, data: Data = b"", error: int = 0) -> bool:
        """Answer a request. Return False if the kernel does not wait for the answer any more.

        Large answers are copied by a thread. But after the end of a file was read, the kernel must
        not learn earlier that the file has grown.
        """
        if len(data) < LARGE_BYTES or len(data) % PAGE_BYTES:
            return self._write(unique, data, error)
        self._copying.submit(self._write, unique, data, error)
        return True

    def _write(self, unique: int, data: Data, error: int) -> bool:
        try:
            os.writev(self._fd, (protocol.encode_reply(unique, len(data), error), data))
        except OSError as problem:
            if problem.errno not in {errno.ENOENT, errno.ENODEV, errno.ECONNABORTED}:
                _LOG.exception("the kernel refused the reply to request %d", unique)
            return False
        return True

    def invalidate(self, node: int) -> asyncio.Future[None]:
        """Make the kernel drop the pages and attributes of an inode. Return a future for it."""
        return self._notifier.invalidate(node)

    def drop_end(self, node: int, page: int, last: int, byte: bytes) -> asyncio.Future[None]:
        """Make the kernel drop the pages of a file from an offset on, then send it the last byte.

        It then knows the size. Without a byte, it only drops pages.
        """
        return self._ends.invalidate((node, page, last, byte))

    def _drop_end(self, end: tuple[int, int, int, bytes]) -> None:
        node, page, last, byte = end
        os.write(self._fd, protocol.encode_inval_inode(node, page))
        if byte:
            os.write(self._fd, protocol.encode_store(node, last, byte))

    def forget_attributes(self, node: int) -> None:
        """Make the kernel drop the attributes of an inode. It does so at once."""
        with suppress(OSError):  # the kernel has forgotten the inode, or the mount
            os.write(self._fd, protocol.encode_inval_inode(node, -1))

    def forget_files(self, files: Sequence[Node]) -> None:
        """Make the kernel forget those of these files that no program uses.

        Older kernels keep directories, because forgetting a name detaches the mounts on it.
        """
        if self.agreed.prunes:
            self._forgetter.invalidate((protocol.encode_prune([one.id for one in files]),))
        else:
            self.forget_names([name for one in files if not one.is_directory for name in one.names])

    def forget_names(self, names: Sequence[Name]) -> asyncio.Future[None]:
        """Make the kernel look these names up again. Return a future for it."""
        return self._forgetter.invalidate(tuple(starmap(protocol.encode_inval_entry, names)))

    def _notify(self, notifications: tuple[bytes, ...]) -> None:
        for one in notifications:
            with suppress(OSError):  # the kernel has forgotten the name, or the mount
                os.write(self._fd, one)

    def close(self) -> None:
        """Close the connection. Programs that still use the mount get ENOTCONN."""
        self._notifier.close()
        self._ends.close()
        self._forgetter.close()
        self._copying.shutdown()
        os.close(self._fd)
