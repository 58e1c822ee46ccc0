"""All errors of NoKV, in one tree. Each class has an errno, a code on the wire and a hint.

Errors cross the wire as a code, a message, a hint and fields. The client raises the same class
again, so callers catch `nokv.errors.NotEmpty` wherever it was raised. Codes are part of the
protocol: append new ones and never reuse one. Texts are for people; programs read the class and the
attributes `path`, `operation`, `predicate` and `remedy`.

The first line of a class's docstring is the default text of its errors: write it for users.

`refused` means that a node reported the error before it replicated the command. The command then
had no effect, unless another attempt to send it got through.
"""

from __future__ import annotations

import copy
import errno
import shlex
from enum import StrEnum
from typing import Any, ClassVar, Self

from nokv.types.display import is_visible


class Remedy(StrEnum):
    """A hint that programs recognise. Its name crosses the wire, and its value is the SDK's text.

    The command line and the MCP server have their own words for those that concern their users.
    """

    ABSOLUTE_PATH = "paths start with '/'"
    CLONE = "copy it with clone"
    CLOSE_FILES = "close files or clients of this process, or raise its limit: ulimit -n"
    COMPARE_LESS = "compare a directory below, or without expanding"
    CONNECT_AGAIN = "connect again"
    CREATE_DIRECTORY = "create it first, with mkdir"
    CREATE_PARENTS = "create it first: mkdir(parents=True)"
    FORCE_ACCEPT = "check its files with runs.diff, then accept it with force=True"
    GET_AGAIN = "get it again into a new directory, or from a snapshot"
    GIVE_TIME = "give nanoseconds since 1970, or NOW"
    LIST_SNAPSHOTS = "list the snapshots: nokv snapshot list"
    MERGE = 'use mode "merge", or publish to a directory in it'
    NEW_CERTIFICATE = "ask the operator of the cluster for another one, then connect again"
    NO_LIMIT = "use None for no limit"
    NORMALIZE_PATH = "resolve it first: posixpath.normpath"
    OPEN_AGAIN = "open it again, or read it inside fs.pinned()"
    PIN_FIRST = "pin a version before you read it, or read the current state"
    PIN_PLACED = "read one of those, or pin it: fs.pinned(path)"
    PUT_FILE = "publish files with put"
    PUT_PARENTS = "create missing directories with parents=True"
    PUT_STREAM = "open it and pass the file object"
    PUT_TREE = "use publish_tree or put_tree"
    READ_PINNED = "read it inside fs.pinned()"
    RECURSE = "copy it with recursive=True"
    RECURSE_OR_CLONE = "copy it with recursive=True, or at once with clone"
    RECURSE_OR_PUBLISH = "copy it with recursive=True, or with publish_tree"
    REPLACE = "replace it with replace=True"
    RESTART = "start the program again, or mount again"
    RESTORE_ELSEWHERE = "say where to restore it to"
    SKIP_SPECIAL = "skip it: skip_special=True"


class NokvError(OSError):
    """Base class of all errors that NoKV raises on purpose.

    It is an `OSError`, so code written for files (`except FileNotFoundError`) works. The classes
    for ENOENT, EEXIST, EACCES and so on also derive from the matching builtin exception.
    """

    code: ClassVar[int] = 1
    errno_value: ClassVar[int] = errno.EIO
    default_hint: ClassVar[str] = ""
    refused: ClassVar[bool] = False
    """Reported before the command was replicated: this attempt certainly had no effect."""

    paths: tuple[str, ...] = ()
    """The paths that the message names, as it shows them."""
    operation: int | None = None
    """The operation that failed, from 0 on, if the change has several."""
    predicate: int | None = None
    """The predicate that does not hold, from 0 on."""
    shard: int | None = None
    """The shard that did not answer, unless that is shard 0."""
    cached_locks: tuple[tuple[int, int, int], ...] = ()
    """For the leader: view, inode and session of the cached locks that the request has met."""
    may_pass = False
    """The cause may end without a correction, such as a disk that is not mounted yet."""

    def __init__(self, message: str = "", *values: object, hint: str = "") -> None:
        """Format `message` with the values. An empty message means the default text.

        Pass a path as a value: those with a slash become `paths`.
        """
        self.template, self.values = message, values
        if values:
            self.paths = tuple(one for one in values if isinstance(one, str) and "/" in one)
        self.message = message.format(*values) if values else message or self._describe()
        self.own_hint = hint
        """The hint given by the caller; empty if the class's default applies."""
        self.hint = hint or self.default_hint
        super().__init__(self.errno_value, self.message)

    def __str__(self) -> str:
        """Return the message, followed by the hint in parentheses."""
        text = f"{self.omitted_path}: {self.message}" if self.omitted_path else self.message
        return f"{text} ({self.hint})" if self.hint else text

    @property
    def path(self) -> str:
        """The path that the message is about; empty if it names none. See also `filename`."""
        return self.paths[0] if self.paths else ""

    @property
    def remedy(self) -> Remedy | None:
        """The hint, if it is one that programs recognise."""
        return self.hint if isinstance(self.hint, Remedy) else None

    @property
    def reason(self) -> str:
        """The message without the number of its predicate."""
        return self.message.removeprefix(f"predicate {self.predicate}: ")

    @property
    def omitted_path(self) -> str:
        """The path that the error is about if its message names no path, else empty."""
        kinds = NotADirectoryError | IsADirectoryError | PermissionError | LockHeld
        if not isinstance(self, kinds) or self.filename2 or self.paths:
            return ""
        path = self.filename or ""
        return path.decode(errors="surrogateescape") if isinstance(path, bytes) else str(path)

    def reworded(self, message: str = "", *, hint: str = "") -> Self:
        """Return a copy with another message, another hint, or both."""
        other = copy.copy(self)
        other.message = other.strerror = message or self.message
        other.args = self.errno, other.message
        other.hint, other.own_hint = hint or self.hint, hint or self.own_hint
        return other

    def passing(self, *, when: bool = True) -> Self:
        """Set `may_pass`, so that a service exits with a code that restarts it. Return self."""
        self.may_pass = when
        return self

    @classmethod
    def _describe(cls) -> str:
        """Return the default text: the first line of the docstring."""
        return (cls.__doc__ or cls.__name__).partition("\n")[0].rstrip(".")

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling, because errors cross process pools."""
        paths = self.filename, self.filename2
        return _rebuild, (type(self), self.message, *paths), self.__dict__


def quoted(word: str) -> str:
    """Return a word for a command that users paste into a shell, such as one in a hint."""
    if is_visible(word):
        return shlex.quote(word)
    # $'...' of POSIX shells: write every invisible byte in octal.
    data = word.encode("utf-8", "surrogateescape")
    plain = (chr(b) if 32 <= b < 127 and b not in b"'\\" else f"\\{b:03o}" for b in data)
    return "$'" + "".join(plain) + "'"


def _rebuild(cls: type[NokvError], message: str, filename: object, filename2: object) -> NokvError:
    error = cls(message)
    error.filename, error.filename2 = filename, filename2
    return error


# ---------------------------------------------------------------- the namespace (POSIX)


class NotFound(NokvError, FileNotFoundError):
    """No such file, directory, snapshot or backup."""

    code, errno_value = 10, errno.ENOENT


class AlreadyExists(NokvError, FileExistsError):
    """The name is already taken."""

    code, errno_value = 11, errno.EEXIST
    default_hint = "choose another name, or remove what has it"


class NotADirectory(NokvError, NotADirectoryError):
    """A path component is not a directory."""

    code, errno_value = 12, errno.ENOTDIR


class IsADirectory(NokvError, IsADirectoryError):
    """The path names a directory, and the operation needs a file."""

    code, errno_value = 13, errno.EISDIR


class NotEmpty(NokvError):
    """The directory is not empty."""

    code, errno_value = 14, errno.ENOTEMPTY
    default_hint = "move its entries elsewhere first"


class PermissionDenied(NokvError, PermissionError):
    """The mode bits or the access control list do not allow this."""

    code, errno_value = 15, errno.EACCES


class OutsideRoot(PermissionDenied):
    """The path leads out of the directory to which the client is confined."""

    code = 31
    default_hint = "use paths and links that stay below that directory"


class NotPermitted(NokvError, PermissionError):
    """Only the owner or root may do this."""

    code, errno_value = 16, errno.EPERM


class TooManyLinks(NokvError):
    """The path leads through too many symbolic links."""

    code, errno_value = 17, errno.ELOOP


class NameTooLong(NokvError):
    """A name or path is too long, or the directories are nested too deeply."""

    code, errno_value = 18, errno.ENAMETOOLONG


class InvalidArgument(NokvError):
    """An argument is invalid."""

    code, errno_value = 19, errno.EINVAL


class CrossesView(NokvError):
    """The two paths lie in different views."""

    code, errno_value = 20, errno.EXDEV
    default_hint = "copy it instead"


class CrossesShard(CrossesView):
    """The two paths lie in different shards."""

    code = 21


class LinkLimit(NokvError):
    """The file already has the maximum number of names."""

    code, errno_value = 22, errno.EMLINK


class NoAttribute(NokvError):
    """The file has no extended attribute of that name."""

    code, errno_value = 23, errno.ENODATA


class FileTooLarge(NokvError):
    """The size or offset is larger than a file can be."""

    code, errno_value = 24, errno.EFBIG


class Stale(NokvError):
    """The file or directory no longer exists, or the session that held it has ended."""

    code, errno_value = 25, errno.ESTALE
    default_hint = "look the path up again"


class BodyGone(Stale):
    """The content that was being read has been replaced and deleted."""

    code = 26


class Immutable(NotPermitted):
    """The file or directory is immutable or append-only."""

    code = 27
    default_hint = "clear the immutable or append-only flag first"


class NotSupported(NokvError):
    """This type of file does not support the operation."""

    code, errno_value = 28, errno.EOPNOTSUPP


class QuotaExceeded(NokvError):
    """The change would exceed a directory's quota."""

    code, errno_value = 29, errno.EDQUOT


class ResultTooLarge(NokvError):
    """The request or its result is larger than allowed."""

    code, errno_value = 30, errno.E2BIG
    default_hint = "split the request"


class ReadOnly(NokvError):
    """A snapshot or a pinned version cannot be changed."""

    code, errno_value = 33, errno.EROFS
    default_hint = "a snapshot never changes: clone it, and write to the clone"


class LockHeld(NokvError, BlockingIOError):
    """Another owner holds a conflicting lock or is ahead in the queue."""

    code, errno_value = 37, errno.EAGAIN
    default_hint = "wait for it, or try again later"


class LockDeadlock(NokvError):
    """Waiting for this lock would deadlock."""

    code, errno_value = 38, errno.EDEADLK
    default_hint = "release the other locks first"


class LockLimit(NokvError):
    """The file or the session has too many locks or waiting requests."""

    code, errno_value = 39, errno.ENOLCK


class CopyTooLarge(NokvError):
    """The file is too large for one copy command."""

    code, errno_value = 35, errno.EFBIG
    default_hint = "copy it in ranges"


# ---------------------------------------------------------------- commands, sessions, versions


class PredicateFailed(NokvError):
    """A condition of the command does not hold; nothing was changed."""

    code, errno_value = 40, errno.EAGAIN
    default_hint = "read the current state and try again"


class GenerationMismatch(PredicateFailed):
    """The file has changed: it does not have the expected generation."""

    code = 41


class MergeConflict(NokvError):
    """Both sides of a merge have changes that cannot both be kept; nothing was changed."""

    code, errno_value = 105, errno.EBUSY
    default_hint = "choose a side with ours or theirs, merge lines with text, or use ignore"

    conflicts: tuple[Any, ...] = ()
    """Each `nokv.Conflict` that is not resolved, ordered by path."""
    expect: str = ""
    """After a dry run: lets a discard require that the source has not changed since."""


class SessionExpired(NokvError):
    """The session has expired; its pending commands will not be applied."""

    code, errno_value = 42, errno.ESTALE
    default_hint = "the client was paused or cut off for too long: try again"


class SequenceReused(NokvError):
    """The session has used this sequence number before; nothing was changed."""

    code, errno_value = 43, errno.EINVAL


class WindowFull(NokvError):
    """The session has too many unacknowledged results or uploads in progress."""

    code, errno_value = 44, errno.EAGAIN
    refused = True
    default_hint = "acknowledge results before sending more commands"


class OutcomeUnknown(NokvError):
    """The command may or may not have been applied."""

    code, errno_value = 45, errno.EIO
    default_hint = "read the affected files to find out"


class UploadRefused(NokvError):
    """The upload's number was not reserved, or was used or given up before."""

    code, errno_value = 46, errno.EINVAL
    default_hint = "upload again under a new number"


class VersionNotPinned(NokvError):
    """The version is no longer kept."""

    code, errno_value = 47, errno.ESTALE
    default_hint: ClassVar[str] = Remedy.PIN_FIRST


class SnapshotGone(VersionNotPinned):
    """The snapshot was deleted or has expired."""

    # Not a FileNotFoundError: zarr would take each chunk for unwritten, and return zeros.
    code = 34
    default_hint = "snapshots expire unless they are held; list them: nokv snapshot list"


class CursorTooOld(NokvError):
    """Events after this cursor are no longer available."""

    code, errno_value = 48, errno.ESTALE
    default_hint = "start a new watch without a cursor, then list the directory again"

    oldest = 0
    """The oldest cursor that still works; 0 if unknown."""


class Internal(NokvError):
    """The command failed because of a defect in NoKV; nothing was changed."""

    code, errno_value = 49, errno.EIO
    default_hint = "report it with the log of the node"


class UnknownSession(SessionExpired):
    """The cluster does not know this session."""

    code = 50


# ---------------------------------------------------------------- cluster and wire


class NotLeader(NokvError):
    """The node is not the leader."""

    code, errno_value = 60, errno.EAGAIN
    refused = True


class Unavailable(NokvError):
    """No node could be reached, or no quorum answered, within the deadline."""

    code, errno_value = 61, errno.EHOSTUNREACH
    default_hint = "check that a majority of the nodes runs and has disk space: nokv status"


class DeadlineExceeded(NokvError, TimeoutError):
    """The deadline passed; a change may still be applied."""

    code, errno_value = 62, errno.ETIMEDOUT


class Overloaded(NokvError):
    """A bounded queue of the node is full."""

    code, errno_value = 63, errno.EAGAIN
    refused = True
    default_hint = "send fewer requests at a time"


class BadRequest(NokvError):
    """The node does not understand the request."""

    code, errno_value = 64, errno.EPROTO
    refused = True
    default_hint = "if the nodes run an older version than this client, upgrade them"


class TooLarge(NokvError):
    """The request is too large."""

    code, errno_value = 65, errno.EMSGSIZE
    refused = True
    default_hint = "split the request"


class NoSpace(NokvError):
    """The metadata nodes are low on disk space."""

    code, errno_value = 66, errno.ENOSPC
    refused = True
    default_hint = "free disk space on the metadata nodes"


class WrongCluster(NokvError):
    """The server belongs to another cluster or speaks another protocol version."""

    code, errno_value = 67, errno.ECONNREFUSED
    refused = True


class WrongShard(NokvError):
    """This process does not serve the shard that the request names."""

    code, errno_value = 68, errno.EREMOTE
    refused = True


class NotReady(NokvError):
    """The node is starting, stopping or not up to date."""

    code, errno_value = 69, errno.EAGAIN
    refused = True
    default_hint = "try again, or ask another node"


class Forbidden(NokvError, PermissionError):
    """The command needs the admin secret."""

    code, errno_value = 70, errno.EPERM
    refused = True


class TokenRefused(Forbidden):
    """The token is missing, unknown, revoked or expired, or the certificate is revoked."""

    code, errno_value = 73, errno.EACCES
    default_hint = "ask the operator of the cluster for a token: nokv token create"


class Delegated(NokvError):
    """A directory is cached by mounts, or is about to change. Only nodes and mounts get this."""

    code, errno_value = 72, errno.EBUSY
    refused = True


class LockCached(NokvError):
    """A mount must first return its cached lock. The SDK never raises this, but asks again."""

    code, errno_value = 74, errno.EBUSY


class DryRunPassed(NokvError):
    """A dry run would have succeeded, and changed nothing. The SDK never raises this."""

    code, errno_value = 106, errno.ECANCELED


class ChangeRefused(NokvError):
    """This change of members or leader is not possible now; nothing was changed."""

    code, errno_value = 71, errno.EBUSY
    refused = True
    default_hint = "list the members: nokv member list"


# ---------------------------------------------------------------- objects and files


class ObjectStoreError(NokvError):
    """The object store reported an error."""

    code, errno_value = 80, errno.EIO


class ObjectMissing(ObjectStoreError):
    """An object is missing from the object store."""

    code = 81


class ImportedObjectChanged(ObjectMissing):
    """An object was changed or deleted in its bucket after a file was imported from it."""

    code = 91
    default_hint = (
        "update the imported directory: nokv import --refresh URL PATH; if the file remains as it"
        " is, remove it or restore its object"
    )


class ObjectCorrupt(ObjectStoreError):
    """An object does not match its checksum; none of its data was returned."""

    code = 82
    default_hint = (
        "restore the object from a copy of the bucket, or write the file again: nokv put, or"
        " nokv publish --replace --no-reuse"
    )


class ObjectStoreUnavailable(ObjectStoreError):
    """The object store did not answer in time."""

    code, errno_value = 83, errno.EHOSTUNREACH
    default_hint = "check the endpoint and the network"


class ObjectStoreDenied(ObjectStoreError):
    """The object store refused access."""

    code, errno_value = 84, errno.EACCES
    default_hint = "check the AWS credentials of this process"


class ObjectUnreadable(ObjectStoreDenied):
    """The object store refuses to send one object, for example because it is archived."""

    code = 92
    default_hint = "check the object's storage class, permissions and encryption"


class ObjectStoreFull(ObjectStoreError):
    """The object store has no space left."""

    code, errno_value = 90, errno.ENOSPC
    default_hint = "free space on the object store"


class ForeignVolume(ObjectStoreError):
    """The bucket belongs to another volume, or the volume to another cluster."""

    code, errno_value = 85, errno.EPERM
    refused = True
    default_hint = "use a bucket or prefix of its own for each volume"


class UploadFailed(ObjectStoreError):
    """An upload failed; nothing was published."""

    code = 86


class SourceChanged(NokvError):
    """A source file changed or disappeared during the operation."""

    code, errno_value = 87, errno.EBUSY
    default_hint = (
        "wait until no program writes it; or store what it has now: cat FILE | nokv put - PATH"
    )


class BackupGone(NokvError):
    """The backup does not exist, is incomplete or can no longer be read."""

    code, errno_value = 88, errno.ENOENT
    default_hint = "list the backups: nokv backup list"


class BackupDamaged(NokvError):
    """The backup is damaged or incomplete."""

    code, errno_value = 89, errno.EIO
    default_hint = "use another backup"


# ---------------------------------------------------------------- programs


class IndexBuilding(NokvError):
    """The index of this directory is not complete yet."""

    code, errno_value = 103, errno.EAGAIN
    default_hint = "ask again in a while: the work continues, and `nokv index` shows how far it is"


class UnknownField(InvalidArgument):
    """No file has such a field."""

    code = 104
    default_hint = "`nokv catalog` lists the fields"


class ConfigError(NokvError):
    """A configuration file, environment variable or flag is wrong."""

    code, errno_value = 100, errno.EINVAL


class DataDirectoryError(NokvError):
    """A data directory is not initialised, in use, damaged or of another node."""

    code, errno_value = 101, errno.EINVAL


class UsageError(NokvError):
    """The command line is invalid."""

    code, errno_value = 102, errno.EINVAL


# ---------------------------------------------------------------- agents


class EvidenceGone(NokvError):
    """Nothing retains the generation of a file that a citation names."""

    code, errno_value = 110, errno.ENOENT
    default_hint = "search again, and cite what the file has now"


def _walk(cls: type[NokvError]) -> dict[int, type[NokvError]]:
    found = {cls.code: cls}
    for sub in cls.__subclasses__():
        below = _walk(sub)
        assert not set(found) & set(below), f"error code used twice below {cls.__name__}"
        found |= below
    return found


BY_CODE: dict[int, type[NokvError]] = _walk(NokvError)
"""Maps codes on the wire to classes."""


def from_wire(code: int, message: str, hint: str = "") -> NokvError:
    """Return the error for a code on the wire; an unknown code becomes a plain NokvError."""
    cls = BY_CODE.get(code)
    if cls is None:
        return NokvError(f"error {code}: {message}", hint=hint)
    return cls(message, hint=hint)
