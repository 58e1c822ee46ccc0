"""The messages between nodes and the entries of the log, as MessagePack array structs.

Every frame carries its sender, the connection's epoch and a sequence number. The number increases
with each frame to a peer as long as the process lives. Bodies carry the term they belong to.
Decoding is strict: anything that no correct peer sends is a `ProtocolError`, which closes the
connection.
"""

from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec

from nokv_replication.errors import HandshakeRefused, LogDamaged, ProtocolError, RemovedFromGroup
from nokv_replication.identity import FORMAT, Incarnation, NodeId
from nokv_replication.types import Skip, Tie, Times

FRAME_MAX_BYTES = 8 << 20
"""Limit for one frame on the wire."""
ENTRIES_MAX_BYTES = FRAME_MAX_BYTES - (64 << 10)
"""Limit for the entries in one append frame; the rest is for its other fields."""
ENTRIES_MAX = 65_536
REMOVED_PREFIX = "was removed: "
"""Start of a refusal that is permanent, because the peer was removed."""
SKIPS_MAX = 16
"""Limit for the skipped entries of a group."""

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Fingerprint = Annotated[bytes, msgspec.Meta(max_length=32)]


class EntryKind(IntEnum):
    """The purpose of an entry. Numbers are never reused."""

    COMMANDS = 0
    NOOP = 1
    """A new leader's first entry."""
    MEMBERS = 2
    """One payload: the encoded list of members. The group's first entry after its first no-op."""
    TICK = 3
    """No payload: advances `cluster_ns` while something waits for time."""


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One entry of the log. Its first byte, 0x95, is not a command type of the Raft library."""

    format: int
    wall_ns: int
    cluster_ns: int
    payloads: list[bytes]
    kind: EntryKind = EntryKind.COMMANDS

    @property
    def times(self) -> Times:
        """The two clocks of the entry."""
        return Times(self.wall_ns, self.cluster_ns)


_encoder = msgspec.msgpack.Encoder()
_entry_decoder = msgspec.msgpack.Decoder(Entry)


def encode_entry(times: Times, payloads: list[bytes], kind: EntryKind) -> bytes:
    """Return the bytes of an entry in the current format."""
    return _encoder.encode(Entry(FORMAT, times.wall_ns, times.cluster_ns, payloads, kind))


def way_past(index: int) -> str:
    """Return what an operator can do about an entry that stops a node."""
    return (
        "run the build that wrote it, or a newer one; if no build can apply the entry, stop all"
        f" nodes and run `nokv raft-log skip {index}` on each"
    )


def decode_entry(command: bytes, index: int) -> Entry:
    """Return the entry at `index`.

    Raises:
        LogDamaged: a newer program wrote it, or it is not an entry. Ignoring it would make the
            replicas diverge.
    """
    try:
        entry = _entry_decoder.decode(command)
    except UNDECODABLE as error:
        message = f"entry {index} is not readable by this program ({error}): {way_past(index)}"
        raise LogDamaged(message) from error
    if entry.format != FORMAT:
        message = (
            f"entry {index} has format {entry.format}, this program reads {FORMAT}:"
            f" {way_past(index)}"
        )
        raise LogDamaged(message)
    return entry


class Append(msgspec.Struct, tag=1, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Entries after (prev_index, prev_term); the i-th has index prev_index + 1 + i."""

    term: Count
    prev_index: Count
    prev_term: Count
    commit_index: Count
    entries: Annotated[list[tuple[Count, bytes]], msgspec.Meta(max_length=ENTRIES_MAX)]


class Ack(msgspec.Struct, tag=2, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Answers the append frame `sequence` of `term`, once its entries are durable.

    `success`: the log equals the leader's up to `next_index` - 1. `reset`: it does not; continue at
    `next_index`. The other fields describe the follower: its applied position with its fingerprint
    (`Quarantine.report`), its wall clock, its free disk space, and how long its last syncs took.
    """

    term: Count
    sequence: Count
    success: bool
    reset: bool
    next_index: Count
    applied_index: Count
    fingerprint: Fingerprint
    wall_ns: Count
    free_bytes: Count
    sync_ns: Count = 0


class RequestVote(msgspec.Struct, tag=3, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A candidate of `term` asks for a vote."""

    term: Count
    last_index: Count
    last_term: Count


class Vote(msgspec.Struct, tag=4, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The vote of `term`, durable at the voter."""

    term: Count


class PreVote(msgspec.Struct, tag=5, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Asks whether the peer would vote for this log in a newer term; changes nothing there."""

    term: Count
    last_index: Count
    last_term: Count
    round: Count


class PreVoteGranted(
    msgspec.Struct, tag=6, frozen=True, array_like=True, forbid_unknown_fields=True
):
    """The peer would vote as asked in `round`."""

    term: Count
    round: Count


class Probe(msgspec.Struct, tag=7, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Asks a follower to confirm `term`, for ReadIndex round `nonce` (Raft thesis, section 6.4)."""

    term: Count
    nonce: Count


class ProbeOk(msgspec.Struct, tag=8, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Confirms that the sender knew no newer term, durably."""

    term: Count
    nonce: Count


class ReadAsk(msgspec.Struct, tag=9, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A follower asks its leader for a confirmed read index."""

    term: Count
    nonce: Count


class ReadAnswer(msgspec.Struct, tag=10, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The read index for `nonce`; `ok` is False if the node can't confirm that it leads."""

    term: Count
    nonce: Count
    ok: bool
    index: Count


class Stale(msgspec.Struct, tag=11, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The receiver's term is over; the sender is in `term`."""

    term: Count


class TooFar(msgspec.Struct, tag=12, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The receiver may need entries that the leader's log has dropped.

    That log starts after (base_index, base_term).
    """

    term: Count
    base_index: Count
    base_term: Count


class Mismatch(msgspec.Struct, tag=13, frozen=True, array_like=True, forbid_unknown_fields=True):
    """After entry `index`, the receiver differs from the leader, whose fingerprint this is.

    A majority agrees with the leader, unless that is of an older build (`comparing_format`).
    """

    term: Count
    index: Count
    fingerprint: Fingerprint


class TimeoutNow(msgspec.Struct, tag=14, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The leader of `term` asks the receiver to start an election at once.

    This is a leadership transfer (Raft thesis, section 3.10).
    """

    term: Count


class Removed(msgspec.Struct, tag=15, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A committed configuration removed the receiver.

    `index` is that of the sender's current configuration.
    """

    index: Count


class Compare(msgspec.Struct, tag=16, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Asks for the fingerprint after entry `index`, and reports a tie."""

    term: Count
    index: Count
    tie: Tie


class Compared(msgspec.Struct, tag=17, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Answers `Compare`."""

    term: Count
    index: Count
    fingerprint: Fingerprint


class OrderKind(IntEnum):
    """Numbers are never reused."""

    SERVE = 0
    """No intact voter remains, so the damaged ones serve for another election timeout."""
    HEAL = 1
    """An operator trusts the leader's state. The other fields are those of `Mismatch`."""


class Order(msgspec.Struct, tag=18, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What the leader wants of a replica that is damaged or differs."""

    term: Count
    kind: OrderKind
    index: Count = 0
    fingerprint: Fingerprint = b""


Body = (
    Append
    | Ack
    | RequestVote
    | Vote
    | PreVote
    | PreVoteGranted
    | Probe
    | ProbeOk
    | ReadAsk
    | ReadAnswer
    | Stale
    | TooFar
    | Mismatch
    | TimeoutNow
    | Removed
    | Compare
    | Compared
    | Order
)


class Frame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One message; `epoch` identifies the connection and `sequence` the frame."""

    sender: NodeId
    epoch: Count
    sequence: Count
    body: Body


class Purpose(IntEnum):
    """The purpose of a connection. Numbers are never reused."""

    RAFT = 0
    IMAGE = 1


class Hello(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The first message on a connection, in both directions.

    `digest` is that of the initial members, b"" while they are not known. `machine_format` is the
    newest format that the owner's state machine can apply. `skips` are the entries that this node
    skips.
    """

    format: Count
    cluster: Annotated[str, msgspec.Meta(max_length=64)]
    node: NodeId
    incarnation: Incarnation
    digest: Annotated[bytes, msgspec.Meta(max_length=16)]
    epoch: Count
    purpose: Purpose = Purpose.RAFT
    machine_format: Count = 0
    skips: Annotated[tuple[Skip, ...], msgspec.Meta(max_length=SKIPS_MAX)] = ()


class Greeting(NamedTuple):
    """The contents of an accepted hello: the node, and the connection's epoch and purpose."""

    node: int
    epoch: int
    purpose: Purpose


# msgspec does not wrap two errors of its C code: for deep nesting, and for text that is not UTF-8.
UNDECODABLE = (msgspec.MsgspecError, RecursionError, UnicodeDecodeError)

_frame_decoder = msgspec.msgpack.Decoder(Frame)
Refusal = Annotated[str, msgspec.Meta(max_length=512)]
"""Sent instead of a hello: why the connection is refused, for the peer's operator."""

_array_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])
_count_decoder: msgspec.msgpack.Decoder[int] = msgspec.msgpack.Decoder(Count)
_hello_decoder: msgspec.msgpack.Decoder[Hello | Refusal] = msgspec.msgpack.Decoder(Hello | Refusal)


def encode(message: Frame | Hello | str) -> bytes:
    """Return the bytes of a frame, hello or refusal."""
    return _encoder.encode(message)


def decode_frame(data: bytes) -> Frame:
    """Return the frame in `data`.

    Raises:
        ProtocolError: the data is not a frame, or no correct peer would send it.
    """
    try:
        frame = _frame_decoder.decode(data)
    except UNDECODABLE as error:
        message = f"undecodable frame of {len(data)} bytes: {error}"
        raise ProtocolError(message) from error
    body = frame.body
    if isinstance(body, Append):
        term = body.prev_term
        for entry_term, _ in body.entries:
            if entry_term < term:
                message = "an append frame with decreasing terms"
                raise ProtocolError(message)
            term = entry_term
        if term > body.term:
            message = f"an append frame of term {body.term} with an entry of term {term}"
            raise ProtocolError(message)
    return frame


def refuse_format(number: int) -> None:
    """Raise `HandshakeRefused` unless the peer's group format is the one of this program."""
    if number != FORMAT:
        older = "this node" if number > FORMAT else "the peer"
        message = (
            f"the peer speaks group format {number}, this node {FORMAT}: upgrade {older} to the"
            " build of the other members"
        )
        raise HandshakeRefused(message)


def _format_of(data: bytes) -> int:
    """Return the format at the start of a hello, even if the rest can't be decoded."""
    try:
        return _count_decoder.decode(_array_decoder.decode(data)[0])
    except (*UNDECODABLE, IndexError):
        return FORMAT


def decode_hello(data: bytes) -> Hello:
    """Return the hello in `data`.

    Raises:
        HandshakeRefused: the peer refuses this node, or uses another format.
        ProtocolError: the data is not a hello.
    """
    try:
        hello = _hello_decoder.decode(data)
    except UNDECODABLE as error:
        refuse_format(_format_of(data))
        message = f"undecodable hello of {len(data)} bytes: {error}"
        raise ProtocolError(message) from error
    if isinstance(hello, str) and hello.startswith(REMOVED_PREFIX):
        message = f"a peer reports that this node {hello}"
        raise RemovedFromGroup(message)
    if isinstance(hello, str):
        message = f"the peer refuses this node: {hello}"
        raise HandshakeRefused(message)
    return hello
