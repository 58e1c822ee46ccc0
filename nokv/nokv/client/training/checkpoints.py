"""`fs.checkpoints`: the directories `step-N` of a training run, for any framework."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.client.arguments import Fields, checked, checked_methods
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.fields import FIELDS, decode_fields, encode_fields
from nokv.client.paths import AnyPath, Components, at, child, components, shown_path
from nokv.client.reads import PAGE, Part, ReadHandle
from nokv.client.training import leases
from nokv.client.training.drafts import SEALED, Commit, Draft, Drafts
from nokv.errors import InvalidArgument, NoAttribute, NotFound, Stale
from nokv.types.commands import InnerOp, Predicate, RemoveTree, StageMode, VersionIs

NAME: Final = re.compile(r"step-(0|[1-9][0-9]*)")

TRIES: Final = 64
"""Attempts to read a run while other clients change it."""

PRUNED_MAX: Final = 256
"""Old steps that one commit removes. Later commits remove the rest."""


class Held(NamedTuple):
    """A checkpoint that remains readable through `fs.at(snapshot)`, even if it is pruned."""

    step: int
    path: str
    snapshot: str


@checked
def step_path(run: AnyPath, step: int) -> str:
    """Return the directory of a step."""
    return child(shown_path(run), f"step-{step}")


@checked
def check_retention(keep: int | None, keep_best: str | None, *, maximize: bool) -> None:
    """Raise InvalidArgument for a wrong type, or if the newest step would be removed."""
    del keep_best, maximize
    if keep is not None and keep < 1:
        raise InvalidArgument(f"keep must be at least 1, got {keep}", hint="None keeps all steps")


@checked_methods
class Checkpoints(Part):
    """The checkpoints of training runs: `fs.checkpoints`. Each is a directory `RUN/step-N`."""

    def __init__(
        self, core: Core, options: Options, make_parents: Callable[[Components], Awaitable[None]]
    ) -> None:
        super().__init__(core, options)
        self._fs = ReadHandle(core, options)
        self._make_parents = make_parents

    async def steps(self, run: AnyPath) -> list[int]:
        """Return the saved steps in ascending order. A run that does not exist has no steps."""
        try:
            return (await self._listed(run))[0]
        except NotFound:
            return []

    async def _listed(self, run: AnyPath) -> tuple[list[int], Predicate]:
        """Return the steps, and a condition that holds until they change."""
        for _ in range(TRIES):
            before = await self._fs.stat(run)
            entries = [one async for one in self._fs.scandir(run, attrs=False)]
            # A commit between two pages could hide both the step that it adds and those it removes.
            if len(entries) < PAGE or (await self._fs.stat(run)).version == before.version:
                names = [NAME.fullmatch(one.name) for one in entries if one.is_dir()]
                steps = sorted(int(found[1]) for found in names if found)
                return steps, VersionIs(at(run), before.version)
        raise _kept_changing(run)

    async def fields(self, run: AnyPath, step: int) -> dict[str, object]:
        """Return the fields that were saved with a step."""
        try:
            return decode_fields(await self._fs.getxattr(step_path(run, step), FIELDS))
        except NoAttribute:
            return {}

    async def best(self, run: AnyPath, field: str, *, maximize: bool = False) -> int | None:
        """Return the earliest step with the lowest value of a field; None if no step has it.

        Values that are not numbers, or NaN, do not count. `maximize` takes the highest value.
        """
        for _ in range(TRIES):
            with suppress(NotFound):  # a step was pruned meanwhile
                found = await self._fields_of(run, await self.steps(run))
                return _best(found, field, maximize=maximize)
        raise _kept_changing(run)

    async def _fields_of(self, run: AnyPath, steps: Iterable[int]) -> dict[int, dict[str, object]]:
        return {step: await self.fields(run, step) for step in steps}

    async def begin(
        self,
        run: AnyPath,
        step: int,
        *,
        discard_later: bool = False,
        size_bytes: int = 0,
        ttl_s: float = leases.TTL_S,
    ) -> Draft:
        """Create the draft of a step, and the run's directory if it is missing.

        `discard_later` is as in `commit`. The other options are those of `fs.drafts.begin`.
        """
        if not await self._fs.is_dir(run):
            await self._make_parents(components(shown_path(run)))
        if not discard_later:
            _refuse_earlier(run, step, await self.steps(run))
        drafts = Drafts(self._core, self._options)
        return await drafts.begin(step_path(run, step), size_bytes=size_bytes, ttl_s=ttl_s)

    async def commit(
        self,
        draft: Draft,
        *,
        fields: Fields | None = None,
        keep: int | None = None,
        keep_best: str | None = None,
        maximize: bool = False,
        discard_later: bool = False,
    ) -> None:
        """Publish a step and remove old ones, in one atomic change; see `fs.drafts.commit`.

        It replaces a checkpoint of the same step. An empty draft raises InvalidArgument.

        Args:
            draft: the result of `begin`.
            fields: values such as the validation loss, for `best` and `nokv find`.
            keep: how many of the last steps remain, including this one; None: all.
            keep_best: a field whose `best` step remains too.
            maximize: the highest value of that field is the best.
            discard_later: remove the steps after this one, instead of raising InvalidArgument.
        """
        check_retention(keep, keep_best, maximize=maximize)
        run, name = os.path.split(draft.target)
        if (found := NAME.fullmatch(name)) is None:
            raise InvalidArgument("{} is not a step", draft.target, hint="use fs.drafts.commit")
        step, own = int(found[1]), decode_fields(encode_fields(fields or {}))

        async def removals() -> tuple[list[InnerOp], Predicate]:
            if not (await self._fs.stat(f"{draft.workspace}/{SEALED}")).children:
                raise InvalidArgument("the draft of {} is empty", draft.target)
            steps, unchanged = await self._listed(run)
            if not discard_later:
                _refuse_earlier(run, step, steps)
            earlier = [one for one in steps if one < step]
            old = [] if keep is None else earlier[::-1][keep - 1 :]
            if old and keep_best is not None:
                with suppress(NotFound):  # the steps have changed, so the condition fails
                    rivals = await self._fields_of(run, earlier) | {step: own}
                    best = _best(rivals, keep_best, maximize=maximize)
                    old = [one for one in old if one != best]
            removed = old[-PRUNED_MAX:] + steps[len(earlier) :]
            return [RemoveTree(at(run), b"step-%d" % one) for one in removed], unchanged

        await Commit(self._core, self._options, draft, StageMode.CREATE, fields, removals).run()

    async def hold(self, run: AnyPath, step: int | None = None) -> Held | None:
        """Keep a step readable until `release`, or until this client ends.

        Without `step`, take the latest one, and return None for a run without steps.

        Raises:
            NotFound: the run does not have this step.
        """
        name = f"checkpoint-{os.urandom(16).hex()}"
        for _ in range(TRIES):
            steps = await self.steps(run)
            if step is not None and step not in steps:
                hint = f"its last steps are {steps[-10:]}" if steps else "it has no steps"
                raise NotFound("{} has no step {}", shown_path(run), step, hint=hint)
            if not steps:
                return None
            chosen = steps[-1] if step is None else step
            path = step_path(run, chosen)
            with suppress(NotFound):  # it was pruned meanwhile
                await leases.take(self._core, self._options, path, name, leases.TTL_S)
                return Held(chosen, path, name)
        raise _kept_changing(run)

    async def release(self, held: Held) -> None:
        """End a `hold`."""
        await leases.release(self._core, self._options, held.snapshot)


def _kept_changing(run: AnyPath) -> Stale:
    return Stale("{} kept changing while its steps were read", shown_path(run), hint="try again")


def _refuse_earlier(run: AnyPath, step: int, steps: list[int]) -> None:
    if steps and step < steps[-1]:
        message = "cannot save step {}, because {} has step {}"
        hint = "resume from that step, use another run, or pass discard_later=True"
        raise InvalidArgument(message, step, shown_path(run), steps[-1], hint=hint)


def _best(steps: Mapping[int, Fields], field: str, *, maximize: bool) -> int | None:
    ranked = [
        (-value if maximize else value, step)
        for step, fields in steps.items()
        if isinstance(value := fields.get(field), int)
        or (isinstance(value, float) and not math.isnan(value))
    ]
    return min(ranked)[1] if ranked else None
