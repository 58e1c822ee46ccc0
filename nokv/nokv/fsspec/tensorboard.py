"""Import this module to let TensorBoard's writers store their events once a second.

TensorBoard opens, appends to and closes its file for each scalar. That costs one replicated
command, by URL and on a mount. The hook replaces its `RecordWriter`, because a registered
filesystem is not notified of `flush` and `close`.
"""

from __future__ import annotations

import threading
from typing import Any, Final

from tensorboard.summary.writer import event_file_writer, record_writer

DELAY_S: Final = 1.0
WAITING_BYTES_MAX: Final = 4 * 1024 * 1024


class _JoiningFile:
    """A file that joins its writes. After a write has failed, each call raises that error."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self._waiting = bytearray()
        self._timer: threading.Timer | None = None
        self._error: Exception | None = None
        self._lock = threading.RLock()

    @property
    def closed(self) -> bool:
        return bool(self._file.closed)

    def write(self, data: bytes) -> None:
        with self._lock:
            self._waiting += data
            is_ending = not threading.main_thread().is_alive()  # Python starts no thread then
            if self._error or is_ending or len(self._waiting) >= WAITING_BYTES_MAX:
                self.flush()
            elif self._timer is None:
                self._timer = threading.Timer(DELAY_S, self.flush)
                self._timer.daemon = False  # a program that ends without `close` waits for it
                self._timer.start()

    def flush(self) -> None:
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            data, self._waiting, self._timer = bytes(self._waiting), bytearray(), None
            if self._error:
                raise self._error
            if data:
                try:
                    self._file.write(data)
                    self._file.flush()
                except Exception as error:
                    self._error = error
                    raise

    def close(self) -> None:
        self.flush()
        self._file.close()


event_file_writer.RecordWriter = lambda file: record_writer.RecordWriter(_JoiningFile(file))
