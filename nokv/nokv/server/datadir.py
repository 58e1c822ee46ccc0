"""A node's data directory: its layout, identity file and lock.

node.json       the node's identity, written last: without it the directory is not initialised.
                Called `node.json.restoring` during a restore
lock            locked with flock(2) by the running shard process, or by a restore
last-failure    why the node has last failed, until it stops in order
shard-0/log     the replicated log
shard-0/state   the LMDB environment
shard-0/damage.json   the last damage to that state, if there was any
shard-N/        another shard of the volume, with a `node.json` and `lock` of its own
"""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Annotated, Final, NoReturn

import msgspec

from nokv.errors import DataDirectoryError
from nokv.types.values import Volume

if TYPE_CHECKING:
    from nokv_replication import Identity, Member

FORMAT: Final = 1
"""Format of `node.json` and of the join file."""

IDENTITY_FILE: Final = "node.json"
LOCK_FILE: Final = "lock"
CLAIMED_FILE: Final = "claimed"
"""Empty. The volume has had its store, so the node must not claim an unmarked one, which may be an
empty mount point."""
JOINING_FILE: Final = "joining"
"""Empty. `nokv start` has added the node, which is not a voter of all shards yet."""
NEW_VOLUME_FILE: Final = "new-volume"
"""Empty. The node is an initial member of its volume, and turns on the defaults of a new one."""
SIGNER_FOLDER: Final = "signer"
"""Has only the socket of the signer's process."""
REVOKED_FILE: Final = "revoked"
"""The revoked client certificates that the node knows (`net/revoked_file.py`)."""
KEYRING_FILE: Final = "keyring"
"""The admin secrets, once the first one has been replaced (`keyring.py`)."""
REFUSAL_FILE: Final = "refusal"
"""In the directory of a further shard whose process has refused to start: the reason."""
LOCK_PAUSE_S: Final = 0.05
_DAMAGED_HINT: Final = (
    f"{IDENTITY_FILE} never changes after init: a copy of this one file may be put back, and of"
    " nothing else; without one replace the node (nokv member --help)"
)


MemberNumber = Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
"""The number of a node, or of a member of a further shard (`nokv.types.shards.node_of`)."""


class MemberAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The addresses of one member."""

    node: MemberNumber
    peer: str
    """`host:port` for the other members."""
    rpc: str
    """`host:port` for clients."""


class ClusterFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Data shared by all members of a cluster, also the content of the join file.

    Contains the token.
    """

    format: int = FORMAT
    cluster: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    """Random id of the cluster. Nodes refuse messages of other clusters."""
    volume: Volume
    """The volume and the location of file bodies, without credentials."""
    worker_token: Annotated[str, msgspec.Meta(min_length=32, max_length=128)]
    """The admin secret when the node was initialised. `read_keyring` returns the present one."""
    members: tuple[MemberAddress, ...]
    """The initial members, sorted by node."""
    root_uid: Annotated[int, msgspec.Meta(ge=0, le=(1 << 32) - 2)] = 0
    root_gid: Annotated[int, msgspec.Meta(ge=0, le=(1 << 32) - 2)] = 0
    """Initial owner of the volume's root directory: the user who ran `nokv init`."""
    kms_key: str | msgspec.UnsetType = msgspec.UNSET
    """The volume's KMS key until the state has one. Left out without a key, for older builds."""

    def __repr__(self) -> str:
        """Leave the token out."""
        return f"ClusterFile({self.cluster!r}, volume={self.volume}, members={self.members})"


class NodeFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A node's identity; never changes after `init`."""

    format: int = FORMAT
    node: MemberNumber
    incarnation: Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
    """Random, so that a directory that was deleted and initialised again counts as a new node."""
    cluster: ClusterFile


def replication_identity(node: NodeFile, shard: int = 0) -> Identity:
    """Return the node's identity in the form that replication stores.

    The members of one shard refuse those of another one.
    """
    from nokv_replication import Identity

    joining = all(member.node != node.node for member in node.cluster.members)
    group = f"{node.cluster.cluster}.{shard}" if shard else node.cluster.cluster
    return Identity(group, node.node, node.incarnation, joining=joining)


def shard_of_group(cluster: str, group: str) -> int:
    """Return the shard whose members call their cluster `group`; 0 also for another cluster."""
    name, _, shard = group.rpartition(".")
    return int(shard) if name == cluster and shard.isdecimal() else 0


def home(data_dir: Path, shard: int) -> Path:
    """Return the directory with the `node.json` and `lock` of a shard."""
    return data_dir / f"shard-{shard}" if shard else data_dir


def further_shards(data_dir: Path) -> tuple[int, ...]:
    """Return the shards above 0 of which this node is a member."""
    found = data_dir.glob(f"shard-*/{IDENTITY_FILE}")
    return tuple(sorted(int(path.parent.name.removeprefix("shard-")) for path in found))


def need_access(data_dir: Path) -> None:
    """Raise DataDirectoryError if this user cannot use the folder of a shard."""
    for folder in data_dir.glob("shard-*"):
        if folder.is_dir() and not os.access(folder, os.R_OK | os.W_OK | os.X_OK):
            raise DataDirectoryError(f"{folder} is not writable", hint=giving_hint(data_dir))


def giving_hint(data_dir: Path) -> str:
    """Return the hint for a data directory with files of another user."""
    return f"give it to the user who runs the node: sudo chown -R USER {data_dir}"


def refusal(data_dir: Path, shard: int) -> str:
    """Return why the process of a further shard did not start, or an empty string."""
    try:
        return (home(data_dir, shard) / REFUSAL_FILE).read_text("utf-8", "replace")
    except OSError:
        return ""


def log_path(data_dir: Path, shard: int = 0) -> Path:
    """Return the directory of the log's segments."""
    return data_dir / f"shard-{shard}" / "log"


def state_path(data_dir: Path, shard: int = 0) -> Path:
    """Return the directory of the LMDB environment."""
    return data_dir / f"shard-{shard}" / "state"


def read_identity(data_dir: Path) -> NodeFile:
    """Return the node's identity.

    Raises DataDirectoryError if the directory is not initialised or not readable, or if the file is
    damaged or has another format.
    """
    path = data_dir / IDENTITY_FILE
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        message = f"{data_dir} is not an initialised data directory"
        raise DataDirectoryError(
            message,
            hint="run nokv init for a new node; to replace a wiped one, see nokv member --help",
        ).passing() from None
    except OSError as error:
        _failed(path, error)
    try:
        found = msgspec.json.decode(data, type=NodeFile)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        message = f"{path} is damaged: {error}"
        raise DataDirectoryError(message, hint=_DAMAGED_HINT) from None
    if found.format != FORMAT or found.cluster.format != FORMAT:
        message = f"{path} has format {found.format}, but this program supports {FORMAT}"
        raise DataDirectoryError(message, hint="use the version of nokv that wrote it")
    return found


def lock(data_dir: Path, wait_s: float = 0.0) -> int:
    """Lock the directory for this process and return the lock's file descriptor.

    Also syncs the directory, in case an earlier process failed to. The system releases the lock
    when the process ends. Raises DataDirectoryError if another process holds it for `wait_s`.
    """
    path = data_dir / LOCK_FILE
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        _failed(path, error)
    end_s = time.monotonic() + wait_s
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() < end_s:
                time.sleep(LOCK_PAUSE_S)
                continue
            owner = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
            os.close(fd)
            message = f"{data_dir} is in use by process {owner}"
            raise DataDirectoryError(message, hint="stop that node first").passing() from None
        break
    try:
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        sync_directory(data_dir)
    except OSError as error:
        with suppress(OSError):  # Some filesystems report the failed write once more.
            os.close(fd)
        _failed(data_dir, error)
    return fd


def create(
    data_dir: Path,
    identity: NodeFile,
    segment_bytes: int,
    rng: Random,
    shard: int = 0,
    founders: tuple[Member, ...] = (),
) -> None:
    """Create an empty log, then write the identity, which marks the directory as complete.

    With `founders`, the initial members need not all meet first. Raises DataDirectoryError.
    """
    from nokv_replication import DiskFailed, GroupConfig
    from nokv_replication.members.membership import initialise
    from nokv_replication.storage.disk import OsDisk

    path = log_path(data_dir, shard)
    make_directory(path)
    group = GroupConfig(segment_bytes=segment_bytes)
    try:
        initialise(OsDisk(path), group, replication_identity(identity, shard), rng, founders)
    except DiskFailed as error:
        raise DataDirectoryError(f"{path}: {error}").passing() from error
    if not shard and not replication_identity(identity).joining:
        write_durably(data_dir / NEW_VOLUME_FILE, b"")
    data = msgspec.json.format(msgspec.json.encode(identity), indent=2)
    write_durably(home(data_dir, shard) / IDENTITY_FILE, data)
    give_to_owner(data_dir)


def write_durably(path: Path, data: bytes) -> None:
    """Write a file atomically and durably, readable by its owner only.

    The data is synced under a temporary name, renamed, and then the directory is synced. Raises
    DataDirectoryError.
    """
    made = path.with_name(path.name + ".new")
    try:
        fd = os.open(made, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            rest = memoryview(data)
            while rest:
                rest = rest[os.write(fd, rest) :]
            os.fsync(fd)
        finally:
            os.close(fd)
        made.replace(path)
        sync_directory(path.parent)
    except OSError as error:
        _failed(path, error)


def make_directory(path: Path) -> None:
    """Create a directory and its parents durably. Raises DataDirectoryError.

    What root creates belongs to the owner of the directory above.
    """
    try:
        missing = [path, *path.parents]
        for folder in reversed([folder for folder in missing if not folder.exists()]):
            above = os.open(folder.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                with suppress(FileExistsError):
                    os.mkdir(folder.name, 0o700, dir_fd=above)
                    _give(folder.name, above)
                os.fsync(above)
            finally:
                os.close(above)
    except OSError as error:
        _failed(path, error)


def give_to_owner(data_dir: Path) -> None:
    """Give the files that root created in a data directory to the directory's owner.

    The service runs as this user and could not open them otherwise. Raises DataDirectoryError.
    """
    try:
        for _, folders, files, fd in os.fwalk(data_dir):
            for name in (*folders, *files):
                _give(name, fd)
    except OSError as error:
        _failed(data_dir, error)


def _give(name: str, folder: int) -> None:
    """Give a file to the owner of its folder, an open directory, if root calls.

    Paths are not used, because the owner could exchange the folders in them for links.
    """
    if os.geteuid() == 0:
        owner = os.fstat(folder)
        os.chown(name, owner.st_uid, owner.st_gid, dir_fd=folder, follow_symlinks=False)


def sync_directory(path: Path) -> None:
    """Sync a directory, so that its entries survive a power failure (fsync(2), notes)."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _failed(path: Path, error: OSError) -> NoReturn:
    hint = ""
    if isinstance(error, PermissionError) and path.name in {IDENTITY_FILE, LOCK_FILE}:
        hint = giving_hint(path.parent)
    failed = DataDirectoryError(f"{path}: {error.strerror}", hint=hint)
    raise failed.passing(when=not isinstance(error, PermissionError)) from error
