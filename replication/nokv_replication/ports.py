"""The ports of a group: the interfaces to its clock, network, disk and state machine.

The simulator implements the same protocols as production, so it runs the same code. Randomness
comes from a `random.Random` argument.
"""

from collections.abc import Iterator, Sequence
from typing import Protocol

from nokv_replication.frames import Greeting, Purpose
from nokv_replication.types import Applied, Times

IMAGE_PIECE_MAX_BYTES = 256 << 10
"""Limit for a piece of a state image, which is one chunk on the wire."""
HASH_BYTES = 16
"""Size of `Machine.fingerprint` and of `Machine.digest`."""


class Clock(Protocol):
    """The node's clocks, in nanoseconds."""

    def monotonic_ns(self) -> int:
        """Return a clock that never decreases; its zero has no meaning."""

    def wall_ns(self) -> int:
        """Return nanoseconds since the epoch, by this node's clock."""


class Network(Protocol):
    """One ordered, unreliable connection per peer that carries frames.

    The owner of the connections reports their events through `Endpoint`. A connection that breaks
    loses an unknown tail of the frames sent. None of its frames may arrive after a newer connection
    (another epoch) was reported.
    """

    def send(self, peer: int, frame: bytes) -> None:
        """Queue one frame; drop it silently if there is no connection.

        Never calls back into the group, never blocks.
        """

    def set_peers(self, peers: dict[int, str]) -> None:
        """Connect to these nodes, at these addresses, from now on.

        Called whenever the members change, and once before the group's constructor returns. Never
        raises, even for an invalid address. Never calls back into the group, never blocks. A
        connection to a node that is no longer listed may remain until it breaks.
        """

    def open_image(self, peer: int) -> None:
        """Dial another connection to a peer, in order to send it a state image.

        There is one attempt. Its result is reported later by `Group.image_connected(peer, epoch,
        outgoing=True)` or `Group.image_disconnected(peer, outgoing=True)`, never inside this call.
        The group itself tries again later. Each pair has at most one such connection in each
        direction: a newer one from a peer replaces the older, which is reported as lost first.
        """

    def send_image(self, peer: int, frame: bytes, *, outgoing: bool) -> None:
        """Queue one frame on the image connection that this node (`outgoing`) or the peer dialed.

        Works as `send`: in order, without blocking, and silently dropped if there is no connection.
        """

    def close_image(self, peer: int, *, outgoing: bool) -> None:
        """Close that connection once its queued frames are sent, or stop dialing it.

        No frame of it is delivered from now on, and its loss is not reported.
        """


class Endpoint(Protocol):
    """The group, as the owner of its connections calls it: `Group` implements this."""

    def hello(self, epoch: int, purpose: Purpose = Purpose.RAFT) -> bytes:
        """Return this node's first frame for a connection."""

    def greet(self, data: bytes) -> Greeting:
        """Check a peer's first frame; return who it is and what the connection is for."""

    def connected(self, peer: int, epoch: int) -> None:
        """Report a new connection."""

    def disconnected(self, peer: int) -> None:
        """Report that the connection was lost."""

    def receive(self, peer: int, data: bytes) -> None:
        """Queue one received frame."""

    def image_connected(self, peer: int, epoch: int, *, outgoing: bool) -> None:
        """Report an image connection, dialed by this node (`outgoing`) or by the peer."""

    def image_disconnected(self, peer: int, *, outgoing: bool) -> None:
        """Report that an image connection was lost, or that dialing it failed."""

    def receive_image(self, peer: int, data: bytes, *, outgoing: bool) -> None:
        """Queue one frame received on an image connection."""


class Disk(Protocol):
    """The file operations of the log, on names inside one folder.

    Each method is one external call, so that a test can make exactly that one fail, or cut the
    power at it. All raise `OSError`. Names contain no folders.
    """

    def listdir(self) -> list[str]:
        """Return the names in the folder, in any order."""

    def create(self, name: str) -> int:
        """Create a file that must not exist, for reading and writing; return its handle."""

    def open(self, name: str) -> int:
        """Open an existing file for reading and writing; return its handle."""

    def close(self, handle: int) -> None:
        """Close a handle; that does not make the written data durable."""

    def preallocate(self, handle: int, size_bytes: int, offset: int) -> None:
        """Write `size_bytes` zero bytes at `offset`, so that later syncs change no metadata."""

    def size_bytes(self, handle: int) -> int:
        """Return the file's size."""

    def pread(self, handle: int, size_bytes: int, offset: int) -> bytes:
        """Read up to `size_bytes` at `offset`; short only at the end of the file."""

    def pwrite(self, handle: int, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of `data` at `offset`."""

    def fdatasync(self, handle: int) -> None:
        """Make the file's data durable (fdatasync(2))."""

    def fsync_dir(self) -> None:
        """Make creations, renames and removals in the folder durable."""

    def rename(self, old: str, new: str) -> None:
        """Rename atomically, replacing `new`."""

    def unlink(self, name: str) -> None:
        """Remove a name."""

    def free_bytes(self) -> int:
        """Return the bytes that an unprivileged writer may still allocate."""


class ImageSource(Protocol):
    """One pass over a machine's state as of a durable commit; each pass yields the same bytes."""

    @property
    def applied(self) -> Applied:
        """Return the position of the image."""

    @property
    def size_bytes(self) -> int:
        """Return the approximate size of all pieces, for progress reports."""

    def read(self) -> bytes:
        """Return the next piece, of 1 to `IMAGE_PIECE_MAX_BYTES`, or b"" after the last.

        Raises:
            ImageDamaged: the state contradicts its own digest, so the image has no end.
        """

    def again(self) -> ImageSource:
        """Start another pass over the same state, with the same pieces.

        The state is held until every pass is closed.
        """

    def close(self) -> None:
        """Release the state; safe to repeat."""


class ImageSink(Protocol):
    """A state image that is being received beside the current state; lost if the process ends."""

    def write(self, piece: bytes) -> None:
        """Store the next piece, as `ImageSource.read` returned it.

        Raises:
            ImageRefused: the piece does not fit an image at that position, or there is no space.
        """

    def finish(self) -> None:
        """Verify the whole image against its own digest and position, and make it durable.

        Raises:
            ImageRefused: it is damaged or incomplete, or this machine can't read its format.
        """

    def abort(self) -> None:
        """Discard the image; safe to repeat, and after a failed call."""


class Machine(Protocol):
    """A deterministic state machine. One group calls it, on one thread, and never re-enters it.

    An exception in any method stops the group: `Group.step` raises it unchanged.
    """

    def open(self) -> Applied:
        """Return the position of the last durable commit; called once, before any other method."""

    def apply(self, applied: Applied, times: Times, payloads: Sequence[bytes]) -> Iterator[bytes]:
        """Apply one entry; the iterator yields one result per payload, in order.

        `applied` is the position after this entry (`applied.times == times`). Store it in the
        transaction that holds the effects. Entries of the group itself (a new leader's no-op, the
        members, a tick) have no payloads; their iterator yields nothing and must still run to its
        end.

        The group reads results until its time slice is over, lets replication continue, and then
        resumes. Until the iterator is exhausted there is no read, no `commit` and no `digest`.
        While one payload takes long, call `Group.keep_alive` every few milliseconds.
        """

    def commit(self) -> int:
        """Make everything applied durable; return the applied index that this covers."""

    def fingerprint(self) -> bytes:
        """Return the running hash of all results up to the applied index."""

    def digest(self) -> bytes:
        """Return a running hash of the state, or b"" if it is unknown; called after each entry."""

    def image(self) -> ImageSource:
        """Return the state as of the last durable commit; it does not change until it is closed.

        The group holds one state at a time. It may call this in the middle of an entry.
        """

    def receive(self, applied: Applied) -> ImageSink:
        """Prepare to receive the image of position `applied`; there is at most one at a time.

        Raises:
            ImageRefused: there is no space, or this machine can't receive images.
        """

    def install(self, sink: ImageSink) -> Applied:
        """Replace the state by a finished image, durably and atomically.

        Called between entries only. Afterwards the machine is as if newly opened: the returned
        position is the image's, and everything applied before is gone. After a crash it holds the
        old state or the new one.
        """
