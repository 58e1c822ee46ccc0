"""State formats: which format introduced each command, record and field.

The state stores the number of the format in force. The leader raises it with a command after every
member supports the new one. Until then, two builds must apply the same log to the same bytes, so
each build marks its additions where it declares them:

    class Inode(Strict, frozen=True):
        ...
        changes: Annotated[int, since(2)] = 0

Below format 2, this field keeps its default and is not encoded, and the leader refuses commands
that use it. A new command has `SINCE: ClassVar[int] = 2` in its class.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Collection, Iterable
from functools import cache
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

RELEASED_FORMATS: Final = (1, 12, 18, 22, 25, 30, 34)
"""Formats of released builds. Every later build supports them unchanged."""

STATE_FORMAT: Final = 34
"""The newest format that this build applies; a draft until it is listed as released.

Each landed change of a draft takes the next number. No build applies the draft of another build.
"""

FIRST_STATE_FORMAT: Final = 1
"""The format of every new state. Newer formats come only through the log."""

TRASH_FORMAT: Final = 2
"""From this format on, the old contents of a replaced directory can move to the trash."""

MAPS_FORMAT: Final = 3
"""From this format on, lookups return body maps, and the nodes answer `BodyMaps`."""

PACK_FORMAT: Final = 3
"""From this format on, new files can share an object."""

PUBLISH_FORMAT: Final = 3
"""From this format on, a publish returns the previous generation, and how full its chunks are."""

BELOW_FORMAT: Final = 4
"""From this format on, the nodes answer `ReadEventsBelow` and `ScanDir`."""

CONFINED_FORMAT: Final = 4
"""From this format on, addresses can be confined, and `/.nokv` exists."""

PIN_BELOW_FORMAT: Final = 4
"""From this format on, one pin can cover the views below."""

SHARDS_FORMAT: Final = 5
"""From this format on, there can be further shards."""

RUNS_FORMAT: Final = 6
"""From this format on, a private copy can be accepted."""

CHUNK_SUM_FORMAT: Final = 9
"""From this format on, a chunk record has a checksum as its third field."""

# Format 12 is the first released one with the next rules. Formats 2 to 11 are never in force.

BACKUP_PINS_FORMAT: Final = 12
"""From this format on, the pins of a backup count for no limit, and no backup repeats them."""

CLONE_MAKER_FORMAT: Final = 12
"""From this format on, the user who clones another user's directory counts as an owner."""

EMPTY_APPEND_FORMAT: Final = 12
"""From this format on, an append of nothing keeps the generation."""

EVENT_DETAILS_FORMAT: Final = 12
"""From this format on, events have the other inode, the kept bytes and the name of a handle."""

FLAT_BACKLINKS_FORMAT: Final = 12
"""From this format on, flattening keeps the backlinks that pins need, and deletes the others."""

FLAT_MARK_FORMAT: Final = 12
"""From this format on, a view records that it was flattened."""

FOLD_BODY_FORMAT: Final = 12
"""From this format on, a compaction can name its body, so a mount can move inline bytes."""

FREE_ERROR_TEXT_FORMAT: Final = 12
"""From this format on, a stored failure has only its code, so its text can change."""

LASTING_TRASH_FORMAT: Final = 12
"""From this format on, a trash outlives its view."""

NET_QUOTA_FORMAT: Final = 12
"""From this format on, quotas limit only the net growth by a whole command."""

OWNER_ROLLBACK_FORMAT: Final = 12
"""From this format on, a rollback needs no write permission on the parent."""

PATH_ROLLBACK_FORMAT: Final = 12
"""From this format on, a rollback accepts the snapshot of an earlier directory at its path."""

REMOVAL_TIME_FORMAT: Final = 12
"""From this format on, a removal or rename returns its time."""

RENAME_NESTING_FORMAT: Final = 12
"""From this format on, a rename between views checks for nesting before it gives CrossesView."""

SAME_DIRECTORY_FORMAT: Final = 12
"""From this format on, a replaced or rolled-back directory continues the old one."""

SNAPSHOT_ACCESS_FORMAT: Final = 12
"""From this format on, a snapshot tracks its directory, which decides who may copy from it."""

STAGE_INHERITS_FORMAT: Final = 12
"""From this format on, a staged tree inherits its destination's group, default ACL and quota."""

TRASH_MARK_FORMAT: Final = 12
"""From this format on, the hidden directory of a trash has TRASH_RDEV."""

TRASH_SOURCE_FORMAT: Final = 12
"""From this format on, the source of a copy, or a predicate, can have an address in the trash."""

FLAGS_BELOW_FORMAT: Final = 13
"""From this format on, a flagged inode also protects the trees that contain it."""

READER_FORMAT: Final = 13
"""From this format on, a client that opens a state image names the newest format that it reads."""

DELEGATIONS_FORMAT: Final = 14
"""From this format on, directories can be delegated."""

WRITE_BACK_FORMAT: Final = 15
"""From this format on, the writes of a view can be delegated."""

MERGE_FORMAT: Final = 16
"""From this format on, clones can be merged, and directories have logs."""

TOKEN_FORMAT: Final = 17
"""From this format on, there are tokens, and a directory can become a workspace."""

FOREIGN_FORMAT: Final = 18
"""From this format on, files can consist of foreign objects."""

RENEWAL_FORMAT: Final = 19
"""From this format on, a token can be extended, and another one can continue its clients."""

NAMED_OBJECTS_FORMAT: Final = 19
"""From this format on, the collector deletes the objects that a token leaves out of a publish."""

LINUX_RIGHTS_FORMAT: Final = 19
"""From this format on, ACLs, access times and the set-group-id bit follow Linux exactly."""

SAFE_MERGE_FORMAT: Final = 19
"""From this format on, merges respect locks, stage directories, and can be tried."""

KMS_FORMAT: Final = 19
"""From this format on, a volume can name the key with which its store encrypts."""

INHERITING_FORMAT: Final = 19
"""From this format on, copies inherit the mark "incomplete", and an accept keeps nested clones."""

CTIME_FORMAT: Final = 19
"""From this format on, a mount can store the ctime that its programs have seen."""

TOKEN_CLIENTS_FORMAT: Final = 20
"""From this format on, the operator sets how many sessions a token may have."""

RENAMED_TWINS_FORMAT: Final = 20
"""From this format on, an update also reaches other users' files that the clone has renamed."""

STREAM_FORMAT: Final = 21
"""From this format on, the log can be backed up continuously, and the collector waits for that."""

SCHEDULE_FORMAT: Final = 21
"""From this format on, the cluster can take snapshots on a schedule."""

UNCHANGED_FORMAT: Final = 22
"""From this format on, a command can require that a tree has not changed since a snapshot."""

REPACK_FORMAT: Final = 22
"""From this format on, mostly dead packs are rewritten, and the nodes list all holds."""

ETAG_FORMAT: Final = 22
"""From this format on, a file can have an ETag."""

S3_FORMAT: Final = 25
"""From this format on, the nodes prune emptied directories, and copies keep S3 metadata."""

WORK_FORMAT: Final = 24
"""From this format on, a clone records its commands, their sandbox, and whether it is merged."""

CHOWN_FORMAT: Final = 24
"""From this format on, a merge can give what it brings to the owner of its target."""

LOGGED_TOKEN_FORMAT: Final = 24
"""From this format on, logs name the token that has made a clone."""

NEWS_FORMAT: Final = 25
"""From this format on, all nodes announce new members and formats to their clients."""

RETENTION_FORMAT: Final = 25
"""From this format on, the collector retains what earlier moments of continuous backup need."""

MOVE_INLINE_FORMAT: Final = 25
"""From this format on, the worker moves inline bytes above `inline_max` to the object store."""

SIGN_READS_FORMAT: Final = 25
"""From this format on, every node's signer answers `SignReads`."""

MANIFEST_FORMAT: Final = 25
"""From this format on, the worker removes the manifests of datasets whose snapshot is gone."""

DAMAGE_FORMAT: Final = 25
"""From this format on, a shard lists its damaged objects, so that no writer reuses them."""

FIND_IMPORTED_FORMAT: Final = 25
"""From this format on, a client can find the files whose `import --copy` it would undo."""

TOKEN_LIMITS_FORMAT: Final = 25
"""From this format on, a token can have its own limits."""

SESSION_INDEX_FORMAT: Final = 25
"""From this format on, read versions and leases have indexes, and tokens' sessions are counted."""

REVOKED_FORMAT: Final = 25
"""From this format on, client certificates can be revoked."""

SECRET_FORMAT: Final = 26
"""From this format on, the admin secret can be replaced."""

LEADS_TO_FORMAT: Final = 27
"""From this format on, a command can require that a path still leads to an inode."""

COPIED_FORMAT: Final = 27
"""From this format on, a file shows that a copy has replaced its contents."""

CACHED_LOCKS_FORMAT: Final = 27
"""From this format on, a mount can keep a lock between the locks of its programs."""

CLOSED_FILES_FORMAT: Final = 27
"""From this format on, a mount can move the inline bytes of several files into one pack."""

OWN_CHANGES_FORMAT: Final = 27
"""From this format on, the only holder of a directory can change it without a recall."""

MOUNT_CACHES_FORMAT: Final = 27
"""From this format on, a volume can turn on the caches of its mounts."""

NAME_LEASES_FORMAT: Final = 28
"""From this format on, the leader leases the names of directories to mounts."""

HISTORY_FORMAT: Final = 28
"""From this format on, a shard can keep its recent states without a snapshot."""

SHARED_CACHE_FORMAT: Final = 29
"""From this format on, a shared cache can check tickets, and signers give passes for it."""

COPIES_FORMAT: Final = 29
"""From this format on, an expired private copy returns from the trash with its first state."""

HIDDEN_COMMAND_FORMAT: Final = 30
"""From this format on, a merge records no command line that the source's log hides from a token."""

MAJORITY_FORMAT: Final = 32
"""Builds with this format compare their states, and only a majority convicts one."""

RECLAIM_FORMAT: Final = 33
"""From this format on, a session can reclaim the locks of an earlier one."""

GENERATIONS_FORMAT: Final = 33
"""From this format on, the nodes answer `GetGenerations`."""

CLIENTS_FORMAT: Final = 33
"""From this format on, sessions name their clients, locks and events their users, and a client can
be evicted."""

GIVE_UP_FORMAT: Final = 34
"""From this format on, the history can give up a removed body, and keep its moments."""

OWNED_TRASH_FORMAT: Final = 34
"""From this format on, a token may restore the entries of the trash that its user owns."""

BRIEF_LEASES_FORMAT: Final = 34
"""From this format on, a holder of delegations can ask for a lease that it need not end."""

REWIND_FORMAT: Final = 34
"""From this format on, a discarded private copy keeps its first state, and copies have states."""

_KEY: Final = "since"
_encode: Final = msgspec.msgpack.Encoder().encode


def since(number: int) -> msgspec.Meta:
    """Return the annotation of a field that exists from state format `number` on.

    Such a field follows all older ones and has an immutable default.
    """
    assert number > FIRST_STATE_FORMAT, "fields of the first format need no annotation"
    return msgspec.Meta(extra={_KEY: number})


def refusal(number: int) -> str:
    """Return why this build cannot apply state format `number`, or an empty string if it can."""
    if number in (STATE_FORMAT, *RELEASED_FORMATS):
        return ""
    if number > STATE_FORMAT:
        return (
            f"state format {number}, and this build knows formats up to {STATE_FORMAT}:"
            " use a newer build of nokv"
        )
    return (
        f"state format {number}, a draft that was never released and that this build does not"
        f" know: run the build that wrote it, or restore a backup made before that draft"
    )


def common_format(newest: Collection[int]) -> int:
    """Return the newest format that all members support; 0 if it is unknown.

    `newest` has the newest format of each member. Members with different newest formats share only
    released formats.
    """
    lowest = min(newest, default=0)
    if lowest == STATE_FORMAT == max(newest):
        return STATE_FORMAT
    return max((number for number in RELEASED_FORMATS if number <= lowest), default=0)


def encode_at(value: object, state_format: int) -> bytes:
    """Return the MessagePack bytes of a record in `state_format`.

    Raises AssertionError if a field that the format lacks differs from its default.
    """
    if state_format >= STATE_FORMAT:
        return _encode(value)
    return _encode(_cut(value, state_format))


def needed_format(value: object) -> int:
    """Return the lowest state format that supports everything a command uses."""
    kind: Any = type(value)
    if kind is tuple:
        return max(map(needed_format, value), default=FIRST_STATE_FORMAT)  # type: ignore[call-overload]
    needed, fields = _news(kind)
    for field in fields:
        inner = getattr(value, field.name)
        if field.since > needed and inner != field.default:
            needed = field.since
        if field.newest > needed:
            needed = max(needed, needed_format(inner))
    return needed


def _cut(value: object, state_format: int) -> object:
    """Return `value` for encoding, without the fields that `state_format` lacks."""
    if isinstance(value, tuple):
        return [_cut(inner, state_format) for inner in value]
    kind: Any = type(value)
    layout = _layout(kind, state_format)
    if layout is None:
        return value
    tag, kept, to_cut, dropped = layout
    for name, default in dropped:
        assert getattr(value, name) == default, (
            f"{kind.__name__}.{name} is set, and format {state_format} does not have it"
        )
    fields = [*tag, *kept(value)]
    for place in to_cut:
        fields[place] = _cut(fields[place], state_format)
    return fields


class _Field(NamedTuple):
    name: str
    since: int
    default: object
    newest: int
    """The newest format that any value of this field may need."""


class _Layout(NamedTuple):
    """How to encode a struct type at an older format."""

    tag: tuple[object, ...]
    kept: Callable[[object], Iterable[object]]
    """Returns the values of the supported fields."""
    to_cut: tuple[int, ...]
    """Positions of values that may contain newer fields themselves."""
    dropped: tuple[tuple[str, object], ...]
    """Names and defaults of the fields that the format lacks."""


@cache
def _layout(kind: Any, state_format: int) -> _Layout | None:  # noqa: ANN401  a type
    """Return the layout of a type, or None if the format supports it completely."""
    if not issubclass(kind, msgspec.Struct) or _newest(kind) <= state_format:
        return None
    fields = _fields(kind)
    kept = [field for field in fields if field.since <= state_format]
    names = [field.name for field in kept]
    tag = kind.__struct_config__.tag
    head = () if tag is None else (tag,)
    places = enumerate(kept, len(head))
    return _Layout(
        head,
        attrgetter(*names) if len(names) > 1 else lambda value: [getattr(value, n) for n in names],
        tuple(place for place, field in places if field.newest > state_format),
        tuple((field.name, field.default) for field in fields[len(kept) :]),
    )


@cache
def _news(kind: Any) -> tuple[int, tuple[_Field, ...]]:  # noqa: ANN401  a type
    """Return the first format of a type, and the fields that may need a newer one."""
    if not issubclass(kind, msgspec.Struct):
        return FIRST_STATE_FORMAT, ()
    first = getattr(kind, "SINCE", FIRST_STATE_FORMAT)
    return first, tuple(one for one in _fields(kind) if max(one.since, one.newest) > first)


@cache
def _fields(kind: type[msgspec.Struct]) -> tuple[_Field, ...]:
    hints = typing.get_type_hints(kind, include_extras=True)
    found = tuple(
        _Field(one.name, _mark(hints[one.name]), one.default, _newest(hints[one.name]))
        for one in msgspec.structs.fields(kind)
    )
    numbers = [field.since for field in found]
    assert numbers == sorted(numbers), f"{kind.__name__}: newer fields follow older ones"
    return found


def _mark(hint: Any) -> int:  # noqa: ANN401  a type hint
    marks = (meta.extra for meta in getattr(hint, "__metadata__", ()) if hasattr(meta, "extra"))
    return max((extra[_KEY] for extra in marks if extra), default=FIRST_STATE_FORMAT)


def _newest(hint: Any) -> int:  # noqa: ANN401  a type hint
    """Return the newest format used anywhere in a type."""
    return max(_inside(hint, set()), default=FIRST_STATE_FORMAT)


def _inside(hint: Any, seen: set[type]) -> list[int]:  # noqa: ANN401  a type hint
    found = [_mark(hint), *(n for inner in typing.get_args(hint) for n in _inside(inner, seen))]
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct) and hint not in seen:
        seen.add(hint)
        found.append(getattr(hint, "SINCE", FIRST_STATE_FORMAT))
        for inner in typing.get_type_hints(hint, include_extras=True).values():
            found += _inside(inner, seen)
    return found
