"""Find paths in an earlier state, plan their restore, and run the plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import PurePosixPath
from posixpath import dirname
from typing import NamedTuple

from nokv.client.cluster.calls import is_time
from nokv.client.cluster.options import Options
from nokv.client.paths import at, split
from nokv.client.readonly import SnapshotView
from nokv.client.restoring.apply import Restorer
from nokv.client.restoring.listing import OnChange, OnMixed
from nokv.client.restoring.plan import PARALLEL, Plan, Step, id_of, is_directory
from nokv.client.restoring.recent_writes import OnRecent, report_recent
from nokv.client.restoring.results import Restored
from nokv.client.trees.namespace_target import Writer
from nokv.client.trees.outcomes import Report
from nokv.client.trees.walk import look_up
from nokv.client.versions.clones_workspaces import clone_to, view_at
from nokv.client.versions.links import need_same_way, path_in
from nokv.client.versions.stored_imports import StoredImports
from nokv.concurrency.tasks import in_parallel
from nokv.errors import CrossesShard, NotFound, PermissionDenied, VersionNotPinned
from nokv.types.values import Attr


class Listeners(NamedTuple):
    """The callbacks of `AsyncClient.restore`."""

    report: Report
    on_change: OnChange
    on_mixed: OnMixed | None
    on_recent: OnRecent | None


async def restore(
    fs: Writer,
    options: Options,
    paths: Sequence[str],
    past: SnapshotView,
    listeners: Listeners,
    *,
    only_missing: bool,
    dry_run: bool,
) -> Restored:
    """Restore some paths; see `AsyncClient.restore`."""
    tops = await _tops(fs, options, past, paths)
    if len(tops) == 1 and not dry_run and (cloned := await _clone(fs, options, past, tops[0])):
        listeners.report.add(tops[0].item, "done")
        listeners.on_change("added", tops[0].target)
        return cloned
    plan = Plan(fs.core, options, past, listeners.report, only_missing=only_missing)
    bases = await _plan_parents(fs, options, past, plan, tops)
    await plan.compare(tops)
    if only_missing:
        await plan.spare_newer_work(set(paths), listeners.on_change)
    await plan.check_quotas()
    if listeners.on_mixed is not None and (mixed := plan.mixed(tops)):
        listeners.on_mixed(mixed)
    overwritten = {
        top.target if top.target in plan.places else top.parent
        for top in tops
        if top.now is not None and not only_missing
    }
    overwritten = {path for path in overwritten if _is_outermost(path, overwritten)}
    if listeners.on_recent is not None:
        for path in sorted(overwritten):
            trashed = (id_of(step.now) for step in plan.replacements() if step.now is not None)
            await report_recent(fs.core, options, path, listeners.on_recent, trashed)
    if dry_run:
        return _preview(plan, listeners.on_change)
    for base in {bases[top.parent] for top in tops if top.target not in plan.places}:
        attr = await look_up(fs, base) or await fs.mkdir(base, parents=True, exist_ok=True)
        plan.add_place(base, attr)
    restorer = Restorer(fs, options, past, plan, listeners.report, listeners.on_change)
    async with AsyncExitStack() as stack:
        for path in sorted(overwritten):
            await stack.enter_async_context(StoredImports(fs.core, options, at(path), path).kept())
        await restorer.run()
    return Restored(**restorer.counts)


async def _tops(
    fs: Writer, options: Options, past: SnapshotView, paths: Sequence[str]
) -> list[Step]:
    """Return the steps of the paths, without those that lie below others."""
    named, tops = set(paths), list[Step]()

    async def find(path: str) -> None:
        split(path)  # refuses the root
        source = path if is_time(past.name) else await path_in(fs, await past.info(), path)
        if source is None:
            hint = f"it has the directory {await past.top()}"
            raise NotFound(f"{past.name} does not have {path}", hint=hint)
        was = await past.lstat(source)
        if _is_outermost(path, named):
            tops.append(await _step(fs, options, past, source, path, was))

    ordered = sorted(named)
    await in_parallel(ordered[:1], find, 1)  # it selects the state that the others share
    await in_parallel(ordered[1:], find, PARALLEL)
    tops.sort(key=lambda top: (top.parent, top.target))
    for directory in {top.parent for top in tops}:
        await need_same_way(fs, past, directory)
    return tops


def _is_outermost(path: str, paths: set[str]) -> bool:
    return paths.isdisjoint(map(str, PurePosixPath(path).parents))


async def _clone(fs: Writer, options: Options, past: SnapshotView, top: Step) -> Restored | None:
    """Restore a removed workspace from its snapshot by a clone, which keeps owners and quotas."""
    is_whole = not is_time(past.name) and top.source == await past.top()
    if is_whole and top.is_workspace and top.now is None:
        with suppress(CrossesShard, PermissionDenied):
            await fs.mkdir(top.parent, parents=True, exist_ok=True)
            _, name = split(top.target)
            await clone_to(fs.core, options, top.source, at(top.parent), name, past.name)
            return Restored(added=1 + (await past.usage(top.source)).entries)
    return None


async def _plan_parents(
    fs: Writer, options: Options, past: SnapshotView, plan: Plan, tops: Sequence[Step]
) -> dict[str, str]:
    """Plan the removed directories above the paths.

    Return for the directory of each path where the changes begin: there, or above those.
    """
    bases, planned = dict[str, str](), set[str]()
    for top in tops:
        if top.parent in bases:
            continue
        missing = await _missing_parents(fs, options, past, top)
        base = bases[top.parent] = (missing[0] if missing else top).parent
        with suppress(PermissionError):  # it is not needed for a directory that remains
            if attr := await look_up(fs, base):
                plan.add_place(base, attr)
        for step in missing:
            if step.target not in planned:
                planned.add(step.target)
                await plan.add_directory(step)
    return bases


def _preview(plan: Plan, on_change: OnChange) -> Restored:
    counts = Counter[str]()
    for step in plan.replacements():
        counts[step.kind] += 1
        on_change(step.kind, step.target)
    for step in plan.adjustments:
        counts["adjusted"] += 1
        on_change("adjusted", step.target)
    return Restored(**counts)


async def _step(
    fs: Writer, options: Options, past: SnapshotView, source: str, target: str, was: Attr
) -> Step:
    now, is_workspace = await look_up(fs, target, follow=False), False
    if is_directory(was):
        if above := await _shown(past, dirname(source)):
            is_workspace = above.view != was.view
        elif not is_directory(now):
            is_workspace = await view_at(fs.core, options, was) is not None
    return Step(source, target, was, now, is_workspace)


async def _shown(past: SnapshotView, directory: str) -> Attr | None:
    with suppress(PermissionError, VersionNotPinned):
        return await look_up(past, directory)
    return None


async def _missing_parents(
    fs: Writer, options: Options, past: SnapshotView, step: Step
) -> list[Step]:
    """Return the removed directories above a name that the past shows, the outermost first."""
    found: list[Step] = []
    while step.now is None and await look_up(fs, step.parent, follow=False) is None:
        if (was := await _shown(past, source := dirname(step.source))) is None:
            break
        found.append(step := await _step(fs, options, past, source, step.parent, was))
    return found[::-1]
