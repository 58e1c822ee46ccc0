"""A file that is compressed while it is written."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from fsspec.compression import compr

from nokv.client.inner import PublishingFile, WriterFile


class CompressedFile(PublishingFile):
    """Compresses into a `WriterFile`. `tell` counts the bytes before their compression."""

    def __init__(self, file: WriterFile, compression: str) -> None:
        super().__init__(file.name)
        self._file = file
        self._packed = compr[compression](file, mode="w")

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
        with suppress(AttributeError, ValueError):  # that of gzip would try again when it is freed
            self._packed._buffer.close()  # noqa: SLF001
        super().close()
