"""Opens and reads files only as far as Linux has them in memory.

These calls go through the C library. Python has no `openat2`, and its builds from conda-forge and
uv lack the flags of `preadv`.
"""

from __future__ import annotations

import errno
import os
import struct
from typing import Final

_OPENAT2: Final = 437
_RESOLVE_CACHED: Final = 0x20
_RWF_NOWAIT: Final = 8
_IOVEC: Final = struct.Struct("PN")


class ResidentFiles:
    """The two system calls. Raises AttributeError or ImportError if the system lacks them."""

    def __init__(self, flags: int) -> None:
        import ctypes

        library = ctypes.PyDLL(None, use_errno=True)
        self._syscall, self._preadv2 = library.syscall, library.preadv2
        integer, size = ctypes.c_int, ctypes.c_long
        self._syscall.argtypes = size, integer, ctypes.c_char_p, ctypes.c_char_p, size
        self._preadv2.argtypes = integer, ctypes.c_char_p, integer, size, integer
        self._how = struct.pack("3Q", flags, 0, _RESOLVE_CACHED)
        self._start_of, self._address_of = (ctypes.c_char * 0).from_buffer, ctypes.addressof
        self._errno = ctypes.get_errno

    def open(self, folder: int, name: bytes) -> int:
        """Return a descriptor for a name in a folder; -1 if that fails, or would have to wait."""
        fd: int = self._syscall(_OPENAT2, folder, name, self._how, len(self._how))
        return fd

    def read(self, fd: int, offset: int, length: int) -> bytearray | None:
        """Return bytes of a file; None if the kernel has to read some from the disk, or lacks them.

        Raises:
            OSError: for example, the filesystem cannot read without waiting.
        """
        data = bytearray(length)
        vector = _IOVEC.pack(self._address_of(self._start_of(data)), length)
        n_bytes = self._preadv2(fd, vector, 1, offset, _RWF_NOWAIT)
        if n_bytes < 0 and (code := self._errno()) != errno.EAGAIN:
            raise OSError(code, os.strerror(code))
        return data if n_bytes == length else None
