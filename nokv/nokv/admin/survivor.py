"""Reads the data directory of a node that has survived its cluster, and changes nothing in it."""

from __future__ import annotations

import fcntl
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from nokv.errors import DataDirectoryError
from nokv.host.paths import exists
from nokv.kv.errors import ImageDamaged, StoreDamaged
from nokv.kv.image import LmdbImageSource, refuse_damage, restore_image, source_pieces
from nokv.kv.lmdb_store import open_reader
from nokv.server.damage_file import read_damage
from nokv.server.datadir import (
    IDENTITY_FILE,
    LOCK_FILE,
    ClusterFile,
    further_shards,
    home,
    log_path,
    read_identity,
    replication_identity,
    state_path,
)
from nokv.types.streams import LogEntry
from nokv_replication import DiskFailed, LogDamaged, ReplicationError
from nokv_replication.frames import EntryKind, decode_entry
from nokv_replication.storage import skipped_entries
from nokv_replication.storage.disk import OsDisk
from nokv_replication.storage.logtool import open_read_only


class SurvivingReplica:
    """The log and the state of one shard (`nokv.backup.continuous.replay.Replica`)."""

    def __init__(self, data_dir: Path, cluster: ClusterFile, shard: int) -> None:
        """Open the log. Raises DataDirectoryError."""
        self._data_dir, self._shard = data_dir, shard
        # With the cluster of shard 0, so that the log of another cluster is refused.
        node = msgspec.structs.replace(read_identity(home(data_dir, shard)), cluster=cluster)
        who = replication_identity(node, shard)
        disk = OsDisk(log_path(data_dir, shard), is_writable=False)
        try:
            self._skips = {(one.index, one.term) for one in skipped_entries.load(disk, who.cluster)}
            self._log, cuts = open_read_only(disk, who)
        except ReplicationError as error:
            raise self._unusable("log", error) from error
        self.base_index: Final = self._log.base_index
        # A follower learns only later that an entry was acknowledged, so the whole tail counts.
        self.last_index: Final = self._log.last_index
        self.is_torn: Final = bool(cuts)

    def term_at(self, index: int) -> int:
        """Return the term of an entry, from `base_index` on."""
        return self._log.term_at(index)

    def entry(self, index: int) -> LogEntry:
        """Return an entry as a stream would have it. Raises DataDirectoryError."""
        term = self.term_at(index)
        if (index, term) in self._skips:
            return LogEntry(term, 0, 0, ())
        try:
            entry = decode_entry(self._log.entry(index), index)
        except (LogDamaged, DiskFailed) as error:
            raise DataDirectoryError(f"{log_path(self._data_dir, self._shard)}: {error}") from error
        commands = () if entry.kind == EntryKind.MEMBERS else tuple(entry.payloads)
        return LogEntry(term, entry.wall_ns, entry.cluster_ns, commands)

    def copy_state(self, path: Path) -> None:
        """Create a store from a checked image. Raises DataDirectoryError, ImageNewer."""
        try:
            with (
                tempfile.TemporaryDirectory(dir=path.parent) as scratch,
                closing(self._open_state(Path(scratch))) as source,
            ):
                if (index := source.position.index) < self.base_index:
                    message = f"it is at entry {index}, but the log begins after {self.base_index}"
                    raise ImageDamaged(message)
                restore_image(source_pieces(source), path)
        except (ImageDamaged, StoreDamaged, msgspec.DecodeError, UnicodeDecodeError) as error:
            raise self._unusable("state", error) from error

    def _open_state(self, scratch: Path) -> LmdbImageSource:
        """Open the state through a link, because even a reader writes to LMDB's lock file."""
        data = state_path(self._data_dir, self._shard).absolute() / "data.mdb"
        if not exists(data):
            raise ImageDamaged(f"{data} is missing")
        if damage := read_damage(self._data_dir, self._shard).damage:
            refuse_damage(damage)
        (scratch / data.name).symlink_to(data)
        with ExitStack() as on_error:
            source = LmdbImageSource(on_error.enter_context(open_reader(scratch, at_rest=True)))
            on_error.pop_all()
        return source

    def _unusable(self, part: str, error: Exception) -> DataDirectoryError:
        reason = str(error).partition(". ")[0]  # the rest is advice for a running cluster
        message = f"the {part} of shard {self._shard} in {self._data_dir} cannot be used: {reason}"
        hint = "to restore this shard without the survivor, add --accept-damage"
        return DataDirectoryError(message, hint=hint)

    def close(self) -> None:
        """Close the log."""
        self._log.close()


class Survivor(NamedTuple):
    """A locked data directory."""

    path: Path
    cluster: ClusterFile
    replicas: dict[int, SurvivingReplica]
    notes: list[str]
    """Warnings for the operator."""


@contextmanager
def open_survivor(path: Path, *, accept_damage: bool = False) -> Iterator[Survivor]:
    """Lock a stopped node's data directory, and open its logs.

    With `accept_damage`, leave out the shards whose logs are damaged. Raises DataDirectoryError.
    """
    try:
        survivor = Survivor(path, read_identity(path).cluster, {}, [])
    except DataDirectoryError as error:
        hint = f"--survivor needs a node's data directory, which contains {IDENTITY_FILE}"
        raise DataDirectoryError(error.message, hint=hint) from error
    with ExitStack() as stack:
        for shard in (0, *further_shards(path)):
            _lock(home(path, shard), stack)
            try:
                replica = SurvivingReplica(path, survivor.cluster, shard)
            except DataDirectoryError as error:
                if not accept_damage:
                    raise
                survivor.notes.append(error.message)
                continue
            survivor.replicas[shard] = stack.enter_context(closing(replica))
            if replica.is_torn:
                survivor.notes.append(
                    f"the survivor's log of shard {shard} ends with an incomplete write, as after"
                    " a power failure; the restore leaves it out"
                )
        yield survivor


def _lock(folder: Path, stack: ExitStack) -> None:
    """Keep a node from starting in a folder. `datadir.lock` would write to it."""
    try:
        file = stack.enter_context((folder / LOCK_FILE).open("rb"))
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        pass  # no node has run here
    except BlockingIOError:
        raise DataDirectoryError(f"{folder} is in use", hint="stop that node first") from None
    except OSError as error:
        raise DataDirectoryError(f"{folder / LOCK_FILE}: {error.strerror}") from error
