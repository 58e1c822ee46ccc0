"""`Dataset`: the files of a directory, as they were when the job first started."""

from __future__ import annotations

import gc
import inspect
import sys
import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist

from nokv.client.inner import (
    OUTAGE_S,
    AnyPath,
    Client,
    DatasetFiles,
    decode_name,
    leases,
    own_client,
    run_with,
)
from nokv.errors import InvalidArgument, NotFound, SnapshotGone, Unavailable
from nokv.torch.names import past_of
from nokv.torch.ranks import is_distributed

_made: Final = Counter[str]()
"""The datasets of this process by path. The nth one of each rank gets the same snapshot."""

_unnamed: Final = weakref.WeakValueDictionary[int, "Dataset"]()
"""The datasets whose snapshot the program has not named, by `id` in the order of creation."""

_restored: Final[list[dict[str, str]]] = []
"""The records that apply to new datasets."""

PROBES: Final = frozenset({"has_length", "RandomSampler.__init__"})
"""Functions of transformers and torch that ask for a length, but do not keep it."""


class Sample(NamedTuple):
    """A file of a dataset: its relative `path`, and its bytes in `data`."""

    path: str
    data: bytes


class Dataset(torch.utils.data.Dataset):
    """The files below a directory in one snapshot, ordered by path. `paths` lists them.

    All ranks read the same snapshot. Put the dataset into the state of your checkpoints, and a
    resumed job reads it too. The snapshot lasts for a week after its last use.

    Args:
        path: the directory.
        snapshot: the name of a snapshot of it or of an ancestor; None: its present state.
        pattern: take only the relative paths that match, such as `*.jpg`; `*` matches `/` too.
        transform: turns a `Sample` into the item.
        follow_links: include the files of linked folders. Links to files always count.
        wait_s: how long a read waits during an outage of the nodes or the store.
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.
    """

    def __init__(
        self,
        path: AnyPath,
        snapshot: str | None = None,
        *,
        pattern: str = "*",
        transform: Callable[[Sample], object] | None = None,
        follow_links: bool = False,
        wait_s: float = OUTAGE_S,
        fs: Client | None = None,
    ) -> None:
        self._fs = fs or own_client()
        self.path, snapshot = past_of(self._fs, path, snapshot)
        self.snapshot = ""
        self.transform = transform
        self._pattern = pattern
        self._file_options: dict[str, Any] = {"follow_links": follow_links, "wait_s": wait_s}
        self._files: DatasetFiles | None = None
        self._key = ""
        """Where the ranks have yet to agree on the snapshot, in the store of their group."""
        self._paths: list[str] | None = None
        """The list that the program has seen, and may have changed."""
        self._has_set_paths = False
        self._identity = ""
        """Identifies the directory after a rename, if the snapshot is its own."""
        self._facts: dict[str, object] = {}
        self._used: set[str] = set()
        """The facts about the files on which the program may depend by now."""
        self._is_named = bool(snapshot) and all(
            one.snapshot != snapshot for one in _unnamed.values()
        )
        if snapshot:
            self._open(snapshot)
        else:
            _made[self.path] += 1
            if not self._saved_in(_restored):
                self._open_present()
        if not self._is_named:
            if saved := self._saved_in(_restored):
                self._restore(saved[-1])
            _unnamed[id(self)] = self

    def __init_subclass__(cls, **options: object) -> None:
        """Give loaders the items of a new `__getitem__`. They prefer `__getitems__`."""
        super().__init_subclass__(**options)
        methods = {"__getitem__", "__getitems__"}
        newest = next(found for one in cls.__mro__ if (found := methods & vars(one).keys()))
        if newest == {"__getitem__"}:
            cls.__getitems__ = cls.__one_by_one  # type: ignore[method-assign]
        elif newest == {"__getitems__"} and cls.__getitem__ is Dataset.__getitem__:
            cls.__read = cls.__getitems__

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Let the hooks find a copy too, such as that of a spawned rank."""
        if "_files" not in state:  # 0.3.0 has pickled it
            state |= {"_files": None, "_paths": state.pop("paths"), "_is_named": True}
            state |= {"_identity": "", "_facts": {}, "_used": set()}
        self.__dict__.update({"_file_options": {}, "_has_set_paths": False} | state)
        if not self._is_named:
            _unnamed[id(self)] = self

    @property
    def paths(self) -> list[str]:
        """The relative paths of the files."""
        files = self._use("paths")
        if self._paths is None:
            self._paths = files.names()
        return self._paths

    @paths.setter
    def paths(self, paths: list[str]) -> None:
        self._use("paths")
        self._paths, self._has_set_paths = paths, True

    def __bool__(self) -> bool:
        """Return False if the snapshot has no files."""
        return not self.snapshot or bool(self._length())

    def __len__(self) -> int:
        """Return the number of files."""
        frame = inspect.currentframe()
        while frame and frame.f_code.co_name in {"__len__", "num_samples"}:  # also of wrappers
            frame = frame.f_back
        if frame and frame.f_code.co_qualname in PROBES:
            self._agree()
            return self._length() if self.snapshot else 1
        self._use("length")
        return self._length()

    def __getitem__(self, index: int) -> Any:  # noqa: ANN401 - the result of `transform`
        """Return one item."""
        return self.__read([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Return a batch of items. It reads their files in parallel."""
        files, paths = self._use("contents"), self._paths
        found = files.read(indices if paths is None else [paths[index] for index in indices])
        self._warn(files)
        samples = list(map(Sample._make, found))
        return samples if self.transform is None else list(map(self.transform, samples))

    __read = __getitems__  # a subclass may well have its own `_read`

    def __one_by_one(self, indices: Sequence[int]) -> list[Any]:
        caller = sys._getframe(1)  # noqa: SLF001
        if caller.f_code.co_name == "__getitem__" and caller.f_locals.get("self") is self:
            return list(self.__read(indices))  # such as for the frames of a clip
        return [self[index] for index in indices]

    def state_dict(self) -> dict[str, str]:
        """Return the name of the snapshot."""
        self._agree()
        if self.snapshot:
            (files := self._opened()).keep()
            self._warn(files)
        return {"snapshot": self.snapshot}

    def load_state_dict(self, state: dict[str, str]) -> None:
        """Read the saved snapshot from now on. Create samplers and loaders afterwards.

        Raises:
            InvalidArgument: the job has set `paths`, and the saved snapshot has other names.
            SnapshotGone: it has expired or was deleted.
        """
        self._key = ""
        self._switch_snapshot(state["snapshot"])

    def _switch_snapshot(self, snapshot: str) -> None:
        """Open another snapshot, and keep the program's selection of files."""
        if snapshot and snapshot == self.snapshot:
            self._opened()
            return
        files, paths, before = self._files, self._paths, self._facts
        is_edited = files is not None and paths is not None and paths != files.names()
        self._open(snapshot, ["paths"] if self._has_set_paths or is_edited else [])
        if before.get("paths") == self._facts.get("paths"):
            self._paths = paths
        elif any(before[one] != self._facts[one] for one in self._used - {"contents"}):
            counts = f"{self._facts['length']} files, but the job has seen {before['length']}"
            text = f"the dataset {self.path} has changed: in snapshot {snapshot} it has {counts}"
            warnings.warn(f"{text}; create splits and samplers after the load", stacklevel=1)

    def _use(self, fact: str) -> DatasetFiles:
        self._agree()
        if not self.snapshot:
            hint = "correct the path, or load the checkpoint before you use the dataset"
            raise NotFound("{} no longer exists", self.path, hint=hint)
        self._used.add(fact)
        return self._opened()

    def _opened(self) -> DatasetFiles:
        if self._files is None:
            paths = self._paths
            self._open(self.snapshot)
            self._paths = paths
        assert self._files is not None
        return self._files

    def _length(self) -> int:
        return self._opened().facts.length if self._paths is None else len(self._paths)

    def _saved_in(self, records: Sequence[dict[str, str]]) -> list[str]:
        """Return the snapshots that were recorded for this path, or else for this directory."""
        alike = [one for one in records if one["pattern"] == self._pattern]
        same = [one for one in alike if one["path"] == self.path]
        renamed = [one for one in alike if self._identity and one["identity"] == self._identity]
        return [one["snapshot"] for one in same or renamed]

    def _record(self) -> dict[str, str]:
        state = Dataset.state_dict(self)  # that of a subclass may not be JSON
        return state | {"path": self.path, "pattern": self._pattern, "identity": self._identity}

    def _restore(self, snapshot: str) -> None:
        self._key = ""
        try:
            self._open(snapshot, unchanged=sorted(self._used))
        except SnapshotGone:
            message = "the checkpoint reads {} in snapshot {}, which has expired or was deleted"
            hint = "to go on with other files, name their snapshot: Dataset(path, snapshot)"
            raise SnapshotGone(message, self.path, snapshot, hint=hint) from None

    def _open_present(self) -> None:
        """Open a new snapshot. If only earlier jobs had the directory, wait for a checkpoint."""
        self._key = f"nokv-dataset-{_made[self.path]}-{self.path!a}"
        try:
            self._agree()
            self._open(self.snapshot or self._take_snapshot())
        except NotFound:
            self._key = ""
            if self.path not in (decode_name(one.path) for one in self._fs.snapshots.list()):
                raise

    def _take_snapshot(self) -> str:
        if not self._fs.stat(self.path).view:
            text = f"{self.path} is not in a workspace, so its snapshot retains all that is deleted"
            warnings.warn(f"{text} outside workspaces; use nokv workspace convert", stacklevel=4)
        return run_with(
            self._fs, lambda fs: leases.snapshot_dataset(fs.core, fs.core.options, self.path)
        )

    def _agree(self) -> None:
        """Take over the snapshot of the first rank that gets here, once there is a process group.

        This uses no collective, so a dataset that only some ranks have blocks nobody.
        """
        if not self._key or not is_distributed() or torch.utils.data.get_worker_info():
            return
        store, key, self._key = dist.distributed_c10d._get_default_store(), self._key, ""  # noqa: SLF001 - it has no public name
        if store.add(f"{key}-ranks", 1) == 1:
            name = self.snapshot
            try:
                name = name or self._take_snapshot()
            finally:
                store.set(key, name)
        if not (name := store.get(key).decode()):
            self._fs.read_page(self.path, limit=1)  # raises the likely cause
            raise Unavailable("another rank could not create a snapshot of {}", self.path)
        self._switch_snapshot(name)

    def _open(self, snapshot: str, unchanged: Sequence[str] = ()) -> None:
        if not snapshot or (snapshot == self.snapshot and self._files):
            return
        info = run_with(
            self._fs, lambda fs: leases.find_dataset(fs.core, fs.core.options, snapshot)
        )
        top, identity = decode_name(info.path), "{}:{}".format(*info.identity)
        root = top if identity == self._identity else self.path  # its name in the snapshot
        files = DatasetFiles(self._fs, info, root, self._pattern, **self._file_options)
        facts = files.facts._asdict()
        if changed := [one for one in unchanged if facts[one] != self._facts[one]]:
            message = "{} has changed since the checkpoint, and the job has already used its new {}"
            hint = f"name the checkpoint's snapshot: Dataset({root!r}, {snapshot!r})"
            raise InvalidArgument(message, self.path, changed[0], hint=hint)
        if "paths" not in unchanged:  # otherwise the program may have filtered them
            self._paths = None
        self.snapshot, self._files, self._facts = snapshot, files, facts
        self._identity = identity if root == top else ""
        self._warn(files)
        self._warn_of_missing(files)

    def _warn_of_missing(self, files: DatasetFiles) -> None:
        if links := ", ".join(map(decode_name, files.facts.left_out)):
            text = f"the dataset {self.path} leaves out links, such as {links}"
            hint = "follow_links=True includes those that lead to a folder in the snapshot"
            warnings.warn(f"{text}; {hint}", stacklevel=1)
        if not files.facts.length:
            text = f"no file of the dataset {self.path} matches {self._pattern!r}"
            warnings.warn(f"{text}; a pattern has only *, ? and [...]", stacklevel=1)

    def _warn(self, files: DatasetFiles) -> None:
        if not files.may_renew:
            files.may_renew, name = True, self.snapshot  # until the next attempt
            text = f"snapshot {name} expires within a week, and this client may not renew it"
            warnings.warn(f"{text}; its owner can: nokv snapshot renew {name}", stacklevel=1)


def record_datasets() -> list[dict[str, str]]:
    """Return the snapshots of this process's datasets, except named ones, for `restore_datasets`.

    The lists of several ranks may be concatenated.
    """
    datasets = [one for one in _unnamed.values() if one.snapshot]
    for one in datasets:
        _restored[:] = [record for record in _restored if not one._saved_in([record])]  # noqa: SLF001
    return _restored + [one._record() for one in datasets]  # noqa: SLF001


def restore_datasets(records: Sequence[dict[str, str]]) -> None:
    """Make this process's datasets read the recorded snapshots.

    A record also applies to new datasets, until `record_datasets` has seen one of them. Pass an
    empty list when the training ends, so that later datasets read the present files.

    Raises:
        InvalidArgument: the job has used the length, paths or contents of other files.
        SnapshotGone: a snapshot has expired or was deleted.
    """
    _restored.clear()
    if records and any(one._used for one in _unnamed.values()):  # noqa: SLF001
        gc.collect()  # an abandoned dataset must not cause a refusal
    seen = Counter[tuple[str, ...]]()
    for one in reversed(list(_unnamed.values())):
        if saved := one._saved_in(records):  # noqa: SLF001
            # Equal datasets may have different snapshots. The newest gets the last record.
            seen[key := (one.path, one._pattern)] += 1  # noqa: SLF001
            one._restore(saved[-seen[key] :][0])  # noqa: SLF001
    _restored.extend(records)
