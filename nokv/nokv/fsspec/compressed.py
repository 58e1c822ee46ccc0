"""A file that is compressed while it is written."""

from __future__ import annotations

import io
from contextlib import suppress
from typing import Any

from fsspec.compression import compr

from nokv.client.syncfiles import WriterFile


class CompressedFile(io.BufferedIOBase):
    """Compresses into a `WriterFile`, and like that one publishes nothing after an exception."""

    def __init__(self, file: WriterFile, compression: str) -> None:
        super().__init__()
        self.name, self.mode = file.name, file.mode
        self._file = file
        self._written = 0
        self._packed = compr[compression](file, mode="w")

    def writable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """Return the number of bytes written, before their compression."""
        return self._written

    def write(self, data: Any, /) -> int:
        """Append bytes and return their number."""
        self._packed.write(data)
        n_bytes = memoryview(data).nbytes
        self._written += n_bytes
        return n_bytes

    def close(self) -> None:
        """Publish the file."""
        if not self.closed:
            super().close()
            with self._file:
                self._packed.close()

    def abort(self) -> None:
        """Discard the written bytes; the file is unchanged."""
        self._file.abort()
        self.lose()

    def lose(self) -> None:
        """Discard the written bytes with a warning, unless the file is closed."""
        self._file.lose()
        with suppress(AttributeError, ValueError):  # it has not begun, or writes its last bytes
            self._packed.close()
        super().close()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Publish the file, or discard it if the block raised an exception."""
        if kind is None:
            self.close()
        else:
            self.abort()

    def __del__(self) -> None:
        """Discard a file that was never closed."""
        self.lose()
