"""`Dataset`: the files of a directory, as they were when the job first started."""

from __future__ import annotations

import time
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple, NoReturn

import torch
import torch.distributed as dist

from nokv.client.inner import AnyPath, Client, leases, own_client, run_with
from nokv.errors import NokvError, Unavailable
from nokv.torch.names import path_of
from nokv.torch.ranks import is_distributed

CHECK_S: Final = 60.0
"""How often a process that reads samples looks at the snapshot's lease."""

_made: Final = Counter[str]()
"""The datasets of this process by path. The nth one of each rank gets the same snapshot."""


class Sample(NamedTuple):
    """A file of a dataset."""

    path: str
    """Relative to the dataset's directory."""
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
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.
    """

    def __init__(
        self,
        path: AnyPath,
        snapshot: str | None = None,
        *,
        pattern: str = "*",
        transform: Callable[[Sample], object] | None = None,
        fs: Client | None = None,
    ) -> None:
        self.path = path_of(path)
        self.snapshot = ""
        self.paths: list[str] = []
        self.transform = transform
        self._pattern = pattern
        self._fs = fs or own_client()
        self._prefix = self.path.rstrip("/") + "/"
        self._checked_s = 0.0
        self._key = ""
        """Where the ranks have yet to agree on the snapshot, in the store of their group."""
        if snapshot is None:
            _made[self.path] += 1
            self._key = f"nokv-dataset-{_made[self.path]}-{self.path!a}"
            self._agree()
        self._open(snapshot or self.snapshot or self._take_snapshot())

    def __len__(self) -> int:
        """Return the number of files."""
        self._agree()
        return len(self.paths)

    def __getitem__(self, index: int) -> Any:  # noqa: ANN401 - the result of `transform`
        """Return one item."""
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Return a batch of items. It reads their files in parallel."""
        self._agree()
        self._keep()
        names = [self.paths[index] for index in indices]
        files = self._view.read_many([self._prefix + name for name in names])
        samples = [Sample(name, data) for name, (_, data) in zip(names, files, strict=True)]
        return samples if self.transform is None else list(map(self.transform, samples))

    def state_dict(self) -> dict[str, str]:
        """Return the name of the snapshot."""
        self._agree()
        self._keep()
        return {"snapshot": self.snapshot}

    def load_state_dict(self, state: dict[str, str]) -> None:
        """Read the saved snapshot from now on. Create samplers and loaders afterwards.

        Raises:
            SnapshotGone: it has expired or was deleted.
        """
        self._key = ""
        self._open(state["snapshot"])

    def _take_snapshot(self) -> str:
        if not self._fs.stat(self.path).view:
            text = f"{self.path} is not in a workspace, so its snapshot retains all that is deleted"
            warnings.warn(f"{text} outside workspaces; use nokv workspace convert", stacklevel=3)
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
        self._open(name)

    def _open(self, snapshot: str) -> None:
        if snapshot == self.snapshot:
            return
        self._renew(snapshot)
        view = self._fs.at(snapshot)
        names = [
            name
            for _, _, entries in view.walk(self.path, onerror=_raise)
            for entry in entries
            if fnmatchcase(name := entry.path.removeprefix(self._prefix), self._pattern)
            and (entry.is_file() or view.is_file(entry.path))
        ]
        self.snapshot, self.paths, self._view = snapshot, sorted(names), view

    def _keep(self) -> None:
        if abs(time.time() - self._checked_s) >= CHECK_S:
            self._renew(self.snapshot)

    def _renew(self, name: str) -> None:
        if not run_with(self._fs, lambda fs: leases.keep_dataset(fs.core, fs.core.options, name)):
            text = f"snapshot {name} expires within a week, and this client may not renew it"
            warnings.warn(f"{text}; its owner can: nokv snapshot renew {name}", stacklevel=1)
        self._checked_s = time.time()


def _raise(error: NokvError) -> NoReturn:
    raise error
