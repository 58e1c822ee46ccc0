"""Find a path in an earlier state, plan its restore, and run the plan."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from itertools import chain
from pathlib import PurePosixPath
from posixpath import dirname

from nokv.client.cluster.calls import is_time
from nokv.client.cluster.options import Options
from nokv.client.paths import at, split
from nokv.client.readonly import SnapshotView
from nokv.client.restoring.apply import Restorer
from nokv.client.restoring.plan import Plan, Step, id_of, is_directory
from nokv.client.restoring.recent_writes import OnRecent, report_recent
from nokv.client.restoring.results import Restored
from nokv.client.trees.namespace_target import Writer
from nokv.client.trees.outcomes import Report
from nokv.client.trees.walk import look_up
from nokv.client.versions.clones_workspaces import clone_to, view_at
from nokv.client.versions.stored_imports import StoredImports
from nokv.errors import CrossesShard, NotFound, PermissionDenied, VersionNotPinned
from nokv.types.values import Attr
from nokv.types.views import SnapshotReply


async def path_in(fs: Writer, snapshot: SnapshotReply, path: str) -> str | None:
    """Return the name of a path in a snapshot, whose directory may have been renamed; or None."""
    top = snapshot.path_text.rstrip("/")
    if f"{path}/".startswith(f"{top}/"):
        return path
    for above in (path, *map(str, PurePosixPath(path).parents)):
        attr = await look_up(fs, above)
        if attr is not None and (attr.view, attr.inode) == (snapshot.view, snapshot.inode):
            return top + path.removeprefix(above)
    return None


async def restore(
    fs: Writer,
    options: Options,
    path: str,
    past: SnapshotView,
    report: Report,
    on_recent: OnRecent | None,
    *,
    only_missing: bool,
) -> Restored:
    """Restore a path; see `AsyncClient.restore`."""
    _, name = split(path)  # refuses the root
    shown = await past.top()
    source = path if is_time(past.name) else await path_in(fs, await past.info(), path)
    if source is None:
        hint = f"it has the directory {shown}"
        raise NotFound(f"{past.name} does not have {path}", hint=hint)
    top = await _step(fs, options, past, source, path, await past.lstat(source))
    missing = await _missing_parents(fs, options, past, top)
    base = (missing[0] if missing else top).parent
    if top.is_workspace and top.now is None and source == shown and not is_time(past.name):
        with suppress(CrossesShard, PermissionDenied):  # a clone also keeps owners and quotas
            await fs.mkdir(base, parents=True, exist_ok=True)
            await clone_to(fs.core, options, source, at(base), name, past.name)
            report.add(top.item, "done")
            return Restored(added=1 + (await past.usage(source)).entries)
    plan = Plan(fs.core, options, past, report, only_missing=only_missing)
    for step in missing:
        await plan.add_directory(step)
    await plan.compare(top)
    await plan.check_quotas()
    changed = path if path in plan.places else base
    if changed == base:
        attr = await look_up(fs, base) or await fs.mkdir(base, parents=True, exist_ok=True)
        plan.places[base] = id_of(attr)
    if on_recent is not None and top.now is not None and not only_missing:
        steps = chain(plan.removals, plan.shrinking, plan.directories, plan.files, plan.links)
        trashed = (id_of(step.now) for step in steps if step.now is not None)
        await report_recent(fs.core, options, changed, on_recent, trashed)
    restorer = Restorer(fs, options, past, plan, report)
    stored = StoredImports(fs.core, options, at(changed), changed)
    async with nullcontext() if only_missing or top.now is None else stored.kept():
        await restorer.run()
    return Restored(**restorer.counts)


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
