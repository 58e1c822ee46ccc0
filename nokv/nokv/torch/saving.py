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
from nokv.torch.states.drift import Sample, sample_of
from nokv.torch.states.merge import Merged, Shard
from nokv.torch.states.values import Path


class Destination(NamedTuple):
    """The checkpoint that a save creates. Rank 0 calls the functions."""

    path: str
    begin: Callable[[int], tuple[Draft, str | None]]
    """Takes the size. Returns the draft, and the checkpoint whose tensors it may share."""
    commit: Callable[[Draft, list[Path], list[Path]], None]
    """Also takes `Merged.differing` and `Merged.drifted`."""
    max_drift: float | None


class _Task(NamedTuple):
    """The work of one rank. The numbers refer to its values."""

    file: File | None
    written: list[int]
    hashed: list[int]
    sampled: list[int]


_Report = tuple[dict[int, object], dict[int, str], dict[int, Sample]]
"""The places, hashes and samples of a rank's values."""


def save(fs: Client, ranks: Ranks, to: Destination, part: Part, values: Sequence[Value]) -> str:
    """Save the result of `describe`, and return the checkpoint's path. Call it on all ranks."""
    host, leader = Host(values.__getitem__), _Leader(fs, to, ranks.members)

    def work() -> _Report:
        assert task is not None, "the loop ends without one"
        places = write_file(fs, task.file, host, task.written) if task.file else {}
        hashes = {one: host.hash(one) for one in task.hashed}
        return places, hashes, {one: sample_of(values[one]) for one in task.sampled}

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
        self._merged = Merged([part for _, part in states], self._members, self._to.max_drift)
        self.draft, last = self._to.begin(sum(self._merged.sizes))
        files = plan_files(self._fs, self.draft.path, last, len(states))
        tasks = [_Task(file, [], [], []) for file in files]
        for shard in self._merged.shards:
            tasks[shard.writer].written.append(shard.copies[shard.writer])
            for rank, number in shard.copies.items():
                tasks[rank].hashed.append(number)
        return tasks

    def check(self, reports: list[_Report]) -> Sequence[_Task | None]:
        """Commit the draft, or return further work if the copies of a value differ."""
        assert self.draft is not None, "the plan comes first"
        for known, (places, _, _) in zip(self._places, reports, strict=True):
            known.update(places)
        if self._is_compared:
            self._merged.check_drift([one for _, _, one in reports])
        else:
            self._is_compared = True
            wrong = self._merged.compare([one for _, one, _ in reports])
            if wrong or self._merged.doubted:
                return self._second_round(self.draft, wrong)
        write_metadata(self._fs, self.draft.path, self._merged.metadata(self._places))
        self._to.commit(self.draft, self._merged.differing, self._merged.drifted)
        self.draft = None
        return [None] * len(reports)

    def _second_round(self, draft: Draft, wrong: list[Shard]) -> list[_Task]:
        """Let the right ranks write these shards, and sample the copies that may have drifted."""
        tasks = [_Task(None, [], [], []) for _ in self._members]
        for shard in wrong:
            tasks[shard.writer].written.append(shard.copies[shard.writer])
        for shard, ranks in self._merged.doubted:
            for rank in ranks:
                tasks[rank].sampled.append(shard.copies[rank])
        return [
            one._replace(file=File(draft.path, file_of(rank, 1), [])) if one.written else one
            for rank, one in enumerate(tasks)
        ]
