"""One save of all ranks: plan on rank 0, write, compare the ranks' copies, and commit."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from nokv.client import Draft
from nokv.client.inner import Client
from nokv.errors import InvalidArgument
from nokv.torch.files.host import Host, Value
from nokv.torch.files.write import File, plan_files, write_file, write_metadata
from nokv.torch.names import file_of
from nokv.torch.ranks import Ranks
from nokv.torch.states.describe import Part
from nokv.torch.states.merge import Merged
from nokv.torch.states.values import Path


class Destination(NamedTuple):
    """The checkpoint that a save creates. Rank 0 calls the functions."""

    path: str
    begin: Callable[[int], tuple[Draft, str | None]]
    """Takes the size. Returns the draft, and the checkpoint whose tensors it may share."""
    commit: Callable[[Draft, list[Path]], None]
    """Also takes the paths at which the ranks differ."""


class _Task(NamedTuple):
    """The work of one rank. The numbers refer to its values."""

    file: File | None
    written: list[int]
    hashed: list[int]


_Report = tuple[dict[int, object], dict[int, str]]
"""The places and the hashes of a rank's values."""


def save(fs: Client, ranks: Ranks, to: Destination, part: Part, values: Sequence[Value]) -> str:
    """Save the result of `describe`, and return the checkpoint's path. Call it on all ranks."""
    host, leader = Host(values.__getitem__), _Leader(fs, to, ranks.members)

    def work() -> _Report:
        assert task is not None, "the loop ends without one"
        places = write_file(fs, task.file, host, task.written) if task.file else {}
        return places, {one: host.hash(one) for one in task.hashed}

    try:
        task: _Task | None = ranks.exchange(lambda: (to.path, part), leader.plan)
        while task is not None:
            task = ranks.exchange(work, leader.check)
    finally:
        if leader.draft is not None:
            fs.drafts.discard(leader.draft)
    return to.path


class _Leader:
    """The part of rank 0."""

    def __init__(self, fs: Client, to: Destination, members: Sequence[int]) -> None:
        self.draft: Draft | None = None
        self._fs = fs
        self._to = to
        self._members = members
        self._places: list[dict[int, object]] = [{} for _ in members]
        self._is_compared = False

    def plan(self, states: list[tuple[str, Part]]) -> list[_Task]:
        """Create the draft, and divide the work as if all copies of a value were equal."""
        if others := {path for path, _ in states} - {self._to.path}:
            message = "the ranks save different checkpoints: {} and {}"
            raise InvalidArgument(message, self._to.path, min(others))
        if not any(part.children for _, part in states):
            raise InvalidArgument("the state for {} is empty", self._to.path)
        self._merged = Merged([part for _, part in states], self._members)
        self.draft, last = self._to.begin(sum(self._merged.sizes))
        files = plan_files(self._fs, self.draft.path, last, len(states))
        tasks = [_Task(file, [], []) for file in files]
        for shard in self._merged.shards:
            tasks[shard.writer].written.append(shard.copies[shard.writer])
            for rank, number in shard.copies.items():
                tasks[rank].hashed.append(number)
        return tasks

    def check(self, reports: list[_Report]) -> Sequence[_Task | None]:
        """Commit the draft, or return further work if a rank has written the wrong copy."""
        assert self.draft is not None, "the plan comes first"
        for known, (places, _) in zip(self._places, reports, strict=True):
            known.update(places)
        wrong = [] if self._is_compared else self._merged.compare([one for _, one in reports])
        self._is_compared = True
        if wrong:
            numbers: list[list[int]] = [[] for _ in reports]
            for shard in wrong:
                numbers[shard.writer].append(shard.copies[shard.writer])
            return [
                _Task(File(self.draft.path, file_of(rank, 1), []) if own else None, own, [])
                for rank, own in enumerate(numbers)
            ]
        write_metadata(self._fs, self.draft.path, self._merged.metadata(self._places))
        self._to.commit(self.draft, self._merged.differing)
        self.draft = None
        return [None] * len(reports)
