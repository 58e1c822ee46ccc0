"""Split the steps of a large merge, so that each new directory arrives in one step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from nokv.client.versions.merging.identity import MergeFile
from nokv.types.commands import Link, MergeStep
from nokv.types.merges import Bring, BringStaged
from nokv.types.values import At


class Planned(NamedTuple):
    """Steps, and what each one is about."""

    steps: list[MergeStep]
    subjects: list[MergeFile]


def split(plan: Planned, stages: Mapping[int, At], uid: int) -> tuple[Planned, Planned]:
    """Return the steps that build new directories out of sight, and those for the merge itself.

    `stages` has a staged directory for each view; without one, the result serves only to count.
    """
    early, late = Planned([], []), Planned([], [])
    tops: dict[tuple[int, int, bytes], At] = {}
    """The name of a new directory -> where it is built."""

    def staged(at: At) -> At | None:
        top = tops.get((at.view, at.inode, at.path[0])) if at.path else None
        return top and replace(top, path=top.path + at.path[1:])

    def add(part: Planned, step: MergeStep, file: MergeFile) -> None:
        part.steps.append(step)
        part.subjects.append(file)

    for step, file in zip(*plan, strict=True):
        if isinstance(step, Bring) and not file.item.is_view:
            if parent := staged(step.parent):
                add(early, replace(step, parent=parent), file)
                continue
            if file.item.node.entries:
                stage, name = stages.get(step.parent.view, At()), b"%d" % file.number
                top = replace(stage, path=(name,), follow=False)
                tops[step.parent.view, step.parent.inode, step.name] = top
                add(early, replace(step, parent=stage, name=name), file)
                add(late, BringStaged(stage, name, step.parent, step.name), file)
                continue
        elif isinstance(step, Link) and all(uid in (0, d.item.node.uid) for d, _ in file.final):
            linked, parent = staged(step.source), staged(step.parent)
            if linked and parent:
                add(early, Link(linked, parent, step.name), file)
                continue
        add(late, step, file)
    return early, late
