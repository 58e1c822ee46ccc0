"""Logs for people, in which a file's name can neither add a line nor control the terminal."""

from __future__ import annotations

import logging
from typing import Final

from nokv.types.display import shown

LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"


class _Formatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - the library's name
        return shown(super().formatMessage(record))


def line_handler(line: str = LOG_FORMAT) -> logging.Handler:
    """Return a handler that writes each message to standard error as one line."""
    handler = logging.StreamHandler()
    handler.setFormatter(_Formatter(line))
    return handler
