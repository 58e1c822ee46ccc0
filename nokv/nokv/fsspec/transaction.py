"""`with fs.transaction:` publishes all files written in it as one change."""

from __future__ import annotations

import logging
from collections import deque
from typing import TYPE_CHECKING, Any

from fsspec.transaction import Transaction

from nokv.errors import InvalidArgument

if TYPE_CHECKING:
    from nokv.client.inner import Connection
    from nokv.fsspec.writer import Held, Writer

log = logging.getLogger("nokv.fsspec")


class HeldWrites:
    """The writes of a transaction, as its base class ends them."""

    def __init__(self, owner: Connection, writer: Writer, held: Held) -> None:
        self._owner = owner
        self._writer = writer
        self._held = held

    def commit(self) -> None:
        """Make them visible in one change. Raises the errors of `Writer.publish_held`.

        Ctrl-C must cancel this, because fsspec then calls `discard`.
        """
        self._owner.run(self._writer.publish_held())

    def discard(self) -> None:
        """Delete what they uploaded."""
        self._owner.clean_up(self._held.release())


class NokvTransaction(Transaction):  # type: ignore[misc]  # fsspec has no types
    """The writes of one filesystem object, in all threads, from `start` to `complete`."""

    files: deque[Any]
    """The files that were opened for writing; at the end `HeldWrites`."""
    _writer: Writer | None = None

    def start(self) -> None:
        """Hold back all writes. Raise InvalidArgument if another transaction is open."""
        writer = self.fs.writer
        if writer.held is not None:
            message = "this filesystem already has an open transaction"
            raise InvalidArgument(message, hint="use one made with skip_instance_cache=True")
        super().start()
        self.fs.holding = self._writer = writer.holding()

    def __exit__(self, *error: object) -> None:
        """End the transaction first, or after Ctrl-C later writes would be held back for ever."""
        self.fs.holding = None
        failure = error[1]
        try:
            super().__exit__(*error)
        except PermissionError as refusal:
            failure = refusal
            raise
        finally:
            if isinstance(failure, PermissionError):  # Lightning discards these errors
                log.warning("a transaction has stored nothing: %s", failure)

    def complete(self, commit: bool = True) -> None:
        """Publish the writes, or discard them.

        Raises:
            InvalidArgument: a file is still open, or the connection ended; nothing was published.
            NokvError: the errors of `Writer.publish_held`.
        """
        fs, writer = self.fs, self._writer
        fs.holding = self._writer = None
        is_own = writer is not None and writer.core is fs.owner.client().core
        unfinished = [file for file in self.files if not file.closed]
        for file in unfinished:
            file.abort()
        self.files = deque()
        if is_own:
            assert writer is not None
            assert writer.held is not None
            self.files.append(HeldWrites(fs.owner, writer, writer.held))
        super().complete(commit and not unfinished)
        if commit and writer is not None and not is_own:
            message = "the transaction began before a fork or `close`; nothing was published"
            raise InvalidArgument(message, hint="end it where it began, before closing")
        if commit and unfinished:
            message = f"{unfinished[0].name} is still open at the end of the transaction"
            raise InvalidArgument(message, hint="close all files inside the transaction")
