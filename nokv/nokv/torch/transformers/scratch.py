"""The local folders `checkpoint-N` of a Trainer, on machines that may or may not share them."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from nokv.client import Draft
from nokv.client.inner import Client
from nokv.errors import NotFound
from nokv.torch.dataset import record_datasets
from nokv.torch.ranks import Ranks

RECORD: Final = "nokv.json"
"""A step's run and the snapshots of its datasets. A local folder has it once it is published."""


def record_in(folder: Path) -> dict[str, Any]:
    """Return the record of a folder. It is empty unless the folder was published."""
    with suppress(OSError, ValueError):
        return dict(json.loads((folder / RECORD).read_bytes()))
    return {}


def step_of(folder: object) -> int | None:
    """Return the number at the end of a folder's name."""
    number = str(folder).rpartition("-")[2]
    return int(number) if number.isdecimal() else None


class Scratch:
    """Copies steps between a run and the folders of all ranks. They make each call together."""

    def __init__(
        self, top: Path, run: str, fs: Client, ranks: Callable[[], Ranks], *, is_local_first: bool
    ) -> None:
        self._top = top
        self._run = run
        self._fs = fs
        self._ranks = ranks
        claim = top / ranks().on_first(lambda: f".nokv-{os.urandom(8).hex()}")
        owners = ranks().on_all(lambda: _create(claim))
        self.count = sum(owners)
        """The number of separate directories. One rank owns each, and changes its folders."""
        self._is_owner = owners[ranks().rank]
        # A network filesystem may show a new file only on the machine that wrote it.
        self._is_sender = self._is_owner or is_local_first
        self._on_owners(claim.rmdir)

    def folder(self, step: int) -> Path:
        """Return the folder of a step. This needs no other rank."""
        return self._top / f"checkpoint-{step}"

    def is_published(self, folder: Path) -> bool:
        """Return whether a folder was published to this run. This needs no other rank."""
        return record_in(folder).get("run") == self._run

    def empty(self, step: int) -> None:
        """Give a step an empty folder."""

        def work() -> None:
            with suppress(FileNotFoundError):
                shutil.rmtree(self.folder(step))
            self.folder(step).mkdir(parents=True)

        self._ranks().on_each(lambda: None)  # a rank may still be reading it
        self._on_owners(work)

    def download(self, step: int | None) -> Path | None:
        """Download a step, or the latest one. Return its folder, or None for an empty run."""
        with self._ranks().holding(self._fs, self._run, step) as held:
            if held is None:
                return None
            folder = self.folder(held.step)

            def get() -> None:
                self._fs.at(held.snapshot).get_tree(f"{held.path}/.", folder)
                (folder / RECORD).write_text(json.dumps(record_in(folder) | {"run": self._run}))

            self.empty(held.step)
            self._on_owners(get)
            return folder

    def publish(self, step: int, commit: Callable[[Draft], None], *, discard_later: bool) -> None:
        """Upload each file of a step from the lowest rank that has it. Rank 0 calls `commit`."""
        ranks, fs, folder = self._ranks(), self._fs, self.folder(step)

        def merge(lists: list[list[dict[str, str]]]) -> list[str]:
            distinct = {repr(own): own for own in reversed(lists)}.values()
            datasets = [one for own in distinct for one in own]
            return [json.dumps({"run": self._run, "datasets": datasets})] * len(lists)

        record = ranks.exchange(record_datasets, merge)  # also waits until all have written
        found = ranks.on_all(lambda: _sizes_in(folder) if self._is_sender else {})
        senders = {name: rank for rank in reversed(range(len(found))) for name in found[rank]}
        if not senders:
            raise NotFound("the Trainer has written no checkpoint to {}", str(folder))

        def upload() -> None:
            for name in (name for name, rank in senders.items() if rank == ranks.rank):
                for parent in Path(name).parents[-2::-1]:
                    fs.mkdir(f"{draft.path}/{parent}", exist_ok=True)
                # `put_file` would copy the mode 0600 that safetensors gives its files.
                fs.write_bytes(f"{draft.path}/{name}", folder / name)
            if ranks.rank == 0:
                fs.write_text(f"{draft.path}/{RECORD}", record)

        size = sum(found[rank][name] for name, rank in senders.items())
        begin = partial(fs.checkpoints.begin, discard_later=discard_later, size_bytes=size)
        with ranks.sharing(lambda: begin(self._run, step), fs.drafts.discard) as draft:
            ranks.on_each(upload)
            ranks.on_first(lambda: commit(draft))
        self._on_owners(lambda: (folder / RECORD).write_text(record))

    def prune(self, limit: int, needed: Collection[int]) -> None:
        """Remove the oldest published folders beyond a limit, except those of the needed steps."""

        def work() -> None:
            steps = {
                step
                for step in map(step_of, self._top.glob("checkpoint-*"))
                if step is not None and self.is_published(self.folder(step))
            }
            # Later steps were discarded, so they count as the oldest.
            others = sorted(steps - {*needed}, key=lambda step: (step > max(needed), -step))
            for step in others[max(limit - len(needed), 0) :]:
                shutil.rmtree(self.folder(step), ignore_errors=True)

        self._on_owners(work)

    def _on_owners(self, work: Callable[[], object]) -> None:
        self._ranks().on_each(lambda: self._is_owner and work())


def _create(folder: Path) -> bool:
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        return False
    return True


def _sizes_in(folder: Path) -> dict[str, int]:
    files = filter(Path.is_file, folder.rglob("*"))
    return {str(one.relative_to(folder)): one.stat().st_size for one in files}
