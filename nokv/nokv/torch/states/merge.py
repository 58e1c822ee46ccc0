"""Merge the states of all ranks into one, and decide which rank writes each value.

docs/reference/torch.md has the rules. This runs on rank 0, and sees no tensors.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import MetadataIndex

from nokv.errors import InvalidArgument
from nokv.torch.files.write import size_of
from nokv.torch.states.describe import Part
from nokv.torch.states.drift import DRIFT_DEFAULT, Sample, drift_of
from nokv.torch.states.tree import Node, record
from nokv.torch.states.values import Path, name_of

Parts = dict[int, Part]
"""What some ranks have in one place. If they disagree, the first one counts."""


@dataclass
class Shard:
    """A value or a part of a tensor, which is stored once."""

    path: Path
    node: Node
    item: dcp.WriteItem
    copies: dict[int, int]
    """Its number on each rank that has it. The first rank counts."""
    writer: int


class Merged:
    """The state of a whole job. `members` are the numbers of its ranks in the default group."""

    def __init__(
        self, parts: Sequence[Part], members: Sequence[int], max_drift: float | None
    ) -> None:
        self.shards: list[Shard] = []
        self.sizes = [0] * len(parts)
        """The bytes that each rank writes."""
        self.differing: list[Path] = []
        """Where a rank has something that is not saved."""
        self.doubted: list[tuple[Shard, list[int]]] = []
        """The shards that may have drifted, with one rank for each copy. The first one counts."""
        self._max_drift = max_drift
        self._parts = parts
        self._in_job = {str(member): rank for rank, member in enumerate(members)}
        self._in_group = {str(rank): rank for rank in range(len(members))}
        self._root = self._merge(dict(enumerate(parts)), ())

    def _merge(self, parts: Parts, path: Path) -> Node:
        leader, first = next(iter(parts.items()))
        node = first.node
        node.holders = sum(1 << rank for rank in parts)
        for rank, other in list(parts.items()):
            if not _is_alike(first, other):
                self._differ(node, path, (leader, rank), is_refused=other.is_needed)
                del parts[rank]
        if node.kind == "value":
            self._add_shards(parts, path)
        elif node.parameters is not None:
            _join_stages(parts)
        entries = defaultdict[Any, Parts](dict)
        for rank, part in parts.items():
            for key, child in part.children.items():
                entries[key][rank] = child
        ranks = self._ranks_in(entries) if node.kind == "dict" and not first.scope else {}
        for key, found in entries.items():
            owner = ranks.get(key, -1)
            is_of_rank = owner in found and not any(one.is_live for one in found.values())
            chosen = {owner: found[owner]} if is_of_rank else {}
            # Unless each rank has its entry, the keys may mean something else: compare the copies.
            if not is_of_rank or len(ranks) < len(parts):
                chosen |= found
            merged = node.children[key] = self._merge(chosen, (*path, key))
            if is_of_rank:
                merged.is_of_rank, merged.holders = True, sum(1 << rank for rank in found)
        return node

    def _ranks_in(self, entries: Mapping[Any, Parts]) -> dict[Any, int]:
        """Return the rank of each key that is a rank's number, in the job or else in the group."""
        found = [
            {key: ranks[str(key)] for key in entries if str(key) in ranks}
            for ranks in (self._in_job, self._in_group)
        ]
        return max(found, key=len)

    def _add_shards(self, parts: Parts, path: Path) -> None:
        first, shards = next(iter(parts.values())), dict[object, Shard]()
        for rank, part in parts.items():
            for number, item in part.items:
                # Not `torch.Size`, because in torch 2.9.0 equal ones can have different hashes.
                data = item.tensor_data
                place = data and (tuple(data.chunk.offsets), tuple(data.chunk.sizes))
                shard = shards.setdefault(place, Shard(path, first.node, item, {}, rank))
                shard.copies[rank] = number
            first.node.is_trained |= part.node.is_trained
            if isinstance(first.form, list):  # the sets are equal, unlike their pickles
                break
        stored = [one for one in shards.values() if size_of(one.item)] or [*shards.values()][:1]
        if isinstance(first.form, tuple):
            shape, dtype = first.form
            if sum(size_of(one.item) for one in stored) != math.prod(shape) * dtype.itemsize:
                message = f"the shards of {name_of(path)} do not add up to the whole tensor"
                hint = "save it on all its ranks under one name, without PerRank"
                raise InvalidArgument(message, hint=hint)
        for shard in stored:
            if not first.may_differ:
                shard.writer = min(shard.copies, key=self.sizes.__getitem__)
            self.sizes[shard.writer] += size_of(shard.item)
        self.shards += stored

    def compare(self, hashes: Sequence[Mapping[int, str]]) -> list[Shard]:
        """Check the copies of each shard. Return those that another rank must write instead."""
        wrong = []
        for shard in self.shards:
            found = {rank: hashes[rank][number] for rank, number in shard.copies.items()}
            leader, right = next(iter(found.items()))
            if others := [rank for rank, one in found.items() if one != right]:
                if shard.node.is_trained and self._allowed_drift(shard):
                    distinct = {found[rank]: rank for rank in others}
                    self.doubted.append((shard, [leader, *distinct.values()]))
                else:
                    ranks = leader, others[0]
                    self._differ(shard.node, shard.path, ranks, is_refused=shard.node.is_trained)
                if shard.writer in others:
                    shard.writer = leader
                    wrong.append(shard)
        return wrong

    def _allowed_drift(self, shard: Shard) -> float:
        """Return the limit for a shard. An optimizer may have only layers that are not split."""
        if shard.path[-1] == "step" or shard.item.tensor_data is None:
            return 0.0
        if self._max_drift is not None:
            return self._max_drift
        part = state = self._parts[next(iter(shard.copies))]
        for key in shard.path:
            if (part := part.children[key]).scope == "module":
                return DRIFT_DEFAULT if part.has_dtensors else 0
        return DRIFT_DEFAULT if state.has_dtensors else 0

    @property
    def drifted(self) -> list[Path]:
        """The paths of `doubted`."""
        return [shard.path for shard, _ in self.doubted]

    def check_drift(self, samples: Sequence[Mapping[int, Sample]]) -> None:
        """Raise InvalidArgument if the copies of a shard in `doubted` are too far apart."""
        for shard, (leader, *others) in self.doubted:
            for rank in others:
                drift = drift_of(*(samples[one][shard.copies[one]] for one in (leader, rank)))
                if not drift <= self._allowed_drift(shard):
                    raise _unequal(shard.path, (leader, rank), drift)

    def _differ(self, node: Node, path: Path, ranks: tuple[int, int], *, is_refused: bool) -> None:
        if is_refused:
            raise _unequal(path, ranks)
        node.differs = True
        self.differing.append(path)

    def metadata(self, places: Sequence[Mapping[int, object]]) -> dcp.Metadata:
        """Return torch's metadata, with the tree. `places` has what each rank has written."""
        metadata = dcp.Metadata({}, storage_data={})
        record(self._root, metadata)
        for shard in self.shards:
            name, described = shard.node.name, metadata.state_dict_metadata
            if (data := shard.item.tensor_data) is None:
                described[name], index = dcp.BytesStorageMetadata(), MetadataIndex(name)
            else:
                empty = dcp.TensorStorageMetadata(data.properties, data.size, [])
                chunks = described.setdefault(name, empty).chunks
                index = MetadataIndex(name, data.chunk.offsets, len(chunks))
                chunks.append(data.chunk)
            metadata.storage_data[index] = places[shard.writer][shard.copies[shard.writer]]
        return metadata


def _unequal(path: Path, ranks: tuple[int, int], drift: float = math.nan) -> InvalidArgument:
    message = f"{name_of(path)} differs between ranks {ranks[0]} and {ranks[1]}"
    remedy = "if each rank trains its own, wrap it in nokv.torch.PerRank"
    if not math.isnan(drift):
        message += f" by {drift:.2g} of its norm"
        remedy = "to save the lowest rank's copy anyway, give Checkpoints a higher max_drift"
    hint = (
        "put each optimizer's model into the state, and give the layers of pipeline stages"
        f" different names; {remedy}"
    )
    return InvalidArgument(f"{message}, so the job could not resume", hint=hint)


def _is_alike(first: Part, other: Part) -> bool:
    """Return whether two parts can be merged."""
    outlines = [(one.node.kind, one.form, one.node.parameters is None) for one in (first, other)]
    is_plain_list = first.node.kind == "list" and not (first.is_needed or other.is_needed)
    return outlines[0] == outlines[1] and not (
        is_plain_list and len(first.children) != len(other.children)
    )


def _join_stages(parts: Parts) -> None:
    """Number the parameter groups of different stages one after the other, as torch reads them."""
    starts, count, parameters = dict[object, int](), 0, dict[Any, tuple[str, str]]()
    for part in parts.values():
        groups, own = part.children["param_groups"], part.node.parameters or {}
        start = starts.setdefault(tuple(own), count)
        groups.children = {start + at: one for at, one in groups.children.items()}
        groups.is_needed = True
        count = max(count, start + len(groups.children))
        parameters |= own
    next(iter(parts.values())).node.parameters = parameters
