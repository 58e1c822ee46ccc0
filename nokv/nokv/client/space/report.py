"""Divide the stored bytes into live, retained and dead ones, and name what retains them."""

from __future__ import annotations

import asyncio
import re
import shlex
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Final, NamedTuple

from nokv.client import reserved
from nokv.client.cluster.calls import ask
from nokv.client.cluster.continuous_backup import stream_status
from nokv.client.cluster.core import Core
from nokv.client.paths import AnyPath, decode_name, plain_path
from nokv.client.paths import at as address
from nokv.client.space.survey import Surveyed, surveying
from nokv.client.versions.clones_workspaces import view_pages
from nokv.client.versions.moments import list_moments, list_retained, retained_in
from nokv.errors import NotSupported
from nokv.paging import Pages
from nokv.types.formats import REPACK_FORMAT
from nokv.types.gc import Why
from nokv.types.moments import Retained
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.shards import shard_of
from nokv.types.space import (
    DEAD,
    LIVE,
    HoldsReply,
    ListHolds,
    ListPins,
    PinRow,
    PinsReply,
    Use,
    is_sparse,
    joined,
)
from nokv.types.streams import Retention
from nokv.types.trash import ListTrash, TrashPage
from nokv.types.values import ROOT_VIEW


class Retainer(NamedTuple):
    """Something that keeps bytes in the bucket which no live file has."""

    kind: str
    """`snapshot`, `backup`, `trash`, `clone`, `readers`, the `original` of a restored volume, or
    the `history` or a `drill` of continuous backup. With a name, `history` is a workspace's."""
    name: str
    """The name of a snapshot or backup, or the path of a clone or workspace; else empty."""
    command: str
    """The shell command that frees the bytes. For readers and removed clones, it shows more."""
    note: str = ""
    """Why it retains more than one may expect, and the remedy; or empty."""
    size_bytes: int = 0
    exclusive_bytes: int = 0
    """The part of `size_bytes` that nothing else retains."""


class Space(NamedTuple):
    """The bytes of file contents in the bucket. Bytes that several files share count once."""

    stored_bytes: int
    """The sum of the next three."""
    live_bytes: int
    """Files outside the trash have them."""
    retained_bytes: int
    """Only `retainers` need them."""
    dead_bytes: int
    """Nothing needs them. They wait for the collector, or share an object with live bytes."""
    retainers: tuple[Retainer, ...]
    """Largest first."""


_TRASH: Final = Retainer("trash", "", "nokv trash empty")
_READERS: Final = Retainer(
    "readers", "", "nokv gc pending --sessions", "Programs have open files or pinned versions."
)
_ORIGINAL: Final = Retainer(
    "original", "", "nokv volume adopt", "Adopt the volume only if its original no longer exists."
)
_HISTORY: Final = Retainer(
    "history", "", "nokv backup continuous on --keep 0s", "Restores of earlier moments need them."
)
_DRILL: Final = Retainer(
    "drill", "", "nokv backup release", "Clusters were restored from the continuous backup."
)
_REMOVED: Final = Retainer(
    "clone",
    "",
    "nokv gc pending",
    "A removed clone retains its origin for the grace period, and while the trash, a snapshot or a"
    " backup has it.",
)
_ENDS_ITSELF: Final = "The history of a removed workspace ends after a day, or with that around it."
_PRIVATE: Final = "Discarding a private copy loses its changes."
_REPLACE: Final = (
    "This directory retains all that its origin had. The command replaces it with an ordinary"
    " directory that has the same files, so stop its writers first. Afterwards it cannot be merged,"
    " or rolled back to its older snapshots."
)
_REMOVE: Final = " If you do not need this clone, remove it instead (nokv rm -r)."
_VOLUME: Final = (
    " Its origin is an ordinary directory, so it also retains what is deleted in the whole volume."
    " To avoid that, use workspaces (nokv workspace create)."
)
_PART: Final = (
    "{} is an ordinary directory, so this snapshot also retains what is deleted outside of it: in"
    " the whole volume, or in the workspace around it. To avoid that, move its files into a"
    " workspace of their own (nokv workspace create), and take snapshots of that."
)

_Sizes = Counter[frozenset[Use]]
"""Bytes by all their uses."""


async def measure_space(core: Core, progress: Callable[[int], None] | None) -> Space:
    """Return the space of all shards."""
    live = retained = dead = 0
    total, exclusive = Counter[Retainer](), Counter[Retainer]()
    async for shard in core.shards.every():
        if not await shard.speaks(REPACK_FORMAT):
            message = "this cluster is too old to measure its space"
            raise NotSupported(message, hint="upgrade all nodes")
        sizes = await _sizes(shard, progress)
        pins = await _pins(shard, {use.pins[0] for uses in sizes for use in uses if use.pins})
        histories = {one.view: _history(one) for one in await retained_in(shard, shard.options)}
        for uses, size in (+sizes).items():
            if LIVE in uses:
                live += size
            elif owners := {one for use in uses for one in _retainers(use, pins, histories)}:
                retained += size
                total.update(dict.fromkeys(owners, size))
                if len(owners) == 1:
                    exclusive[owners.pop()] += size
            else:
                dead += size
            await asyncio.sleep(0)
    retainers = tuple(
        one._replace(size_bytes=total[one], exclusive_bytes=exclusive[one])
        for one in sorted(total, key=lambda one: (-total[one], -exclusive[one], one))
    )
    return Space(live + retained + dead, live, retained, dead, retainers)


async def retainers_of(core: Core, path: AnyPath) -> list[Retainer]:
    """Return what may have earlier contents of a workspace, without reading maps or sizes."""
    options = core.options
    root = (await ask(core, options, GetAttr(address(path)), AttrReply)).attr
    shard = await core.shards.core(shard_of(root.view, root.inode))
    rows = {one.view: one async for page in view_pages(shard, options) for one in page}
    own, views = rows.get(root.view), {root.view}
    for one in rows.values():
        if one.dead and (one.parent_view in views or (own and one.identity == own.identity)):
            views.add(one.view)
    if own is not None and own.origin >= 0:
        views.add(own.origin)
    found = [owner for pins in (await _pins(shard, views)).values() for _, owner in pins]
    views |= {
        one.attr.view for one in (await list_moments(core, options, address(path))).rows if one.attr
    }
    below, others = plain_path(path).rstrip(b"/") + b"/", views - {root.view}
    histories = [one for one in await retained_in(shard, options) if one.view in others]
    histories += [
        one
        for one in await list_retained(core, options)
        if one.path.startswith(below) and one.path != b"/"
    ]
    found += [_history(one) for one in histories if one.oldest_wall_ns]
    trashes = [await shard.read(ListTrash(view, 0, 1), TrashPage) for view in views]
    found += [_TRASH for page in trashes for one in page.rows if one.view in views]
    return list(dict.fromkeys(found))


async def _sizes(core: Core, progress: Callable[[int], None] | None) -> _Sizes:
    sizes, kept = _Sizes(), (await stream_status(core)).upkeep.retention
    if not (await stream_status(await core.shards.core(0))).keep_ns:
        kept = Retention(0, kept.versions)  # the bytes of the grace period count as dead
    with surveying() as survey:
        pages = Pages(lambda after: core.read(ListHolds(after, retention=kept), HoldsReply), b"")
        async for page in pages:
            survey.add(page)
            sizes.update({frozenset({use}): size for use, size in page.totals})
            if progress is not None:
                progress(page.examined)
        async for found in survey.objects():
            sizes.update(_divided(found))
    return sizes


def _divided(found: Surveyed) -> _Sizes:
    """Divide an object. Without a live byte, all its users together retain the unused ones.

    Clones also retain those of a pack that a rewrite would free without them.
    """
    uses = {use: ranges for use, ranges in found.uses.items() if use != DEAD}
    borders = [(at, use) for use, ranges in uses.items() for one in ranges for at in one]
    unused = frozenset(uses)
    if LIVE in uses:
        is_due = is_sparse(found.object, joined(one for ranges in uses.values() for one in ranges))
        unused = frozenset(use for use in uses if use.is_origin and is_due)
    sizes, current, start = _Sizes(), frozenset[Use](), 0
    for at, use in sorted(borders, key=itemgetter(0)):
        sizes[current or unused] += at - start
        current, start = current ^ {use}, at
    sizes[unused] += found.object.length - start
    return +sizes


async def _pins(core: Core, views: set[int]) -> dict[int, list[tuple[int, Retainer]]]:
    """Return (version, owner) of the pins of these views, ascending."""
    pins, owners = defaultdict(list), dict[str, Retainer]()
    async for page in Pages(lambda after: core.read(ListPins(after), PinsReply), b""):
        for row in page.rows:
            if row.view in views and (owner := await _owner(core, row)):
                # A clone with several origins gets one line, with the note of the oldest.
                pins[row.view].append((row.version, owners.setdefault(owner.command, owner)))
    return pins


async def _owner(core: Core, pin: PinRow) -> Retainer | None:
    """Return the owner of a pin; None for a deleted backup, whose pins end by themselves."""
    name = shlex.quote(pin.name)
    if pin.name.startswith("-"):
        name = f"-- {name}"
    if pin.why == Why.SNAPSHOT:
        note = _PART.format(decode_name(pin.path)) if pin.path else ""
        return Retainer("snapshot", pin.name, f"nokv snapshot delete {name}", note)
    if pin.why == Why.BACKUP:
        return Retainer("backup", pin.name, f"nokv backup delete {name}") if pin.name else None
    if pin.why == Why.CLONE:
        return await _clone(core, pin) if pin.path else _REMOVED
    return _READERS


async def _clone(core: Core, pin: PinRow) -> Retainer:
    path = decode_name(await core.shards.path_of(core.shard, pin.path))
    volume = _VOLUME if pin.view == ROOT_VIEW else ""
    top = re.match(rf"{reserved.ABOVE}/run-\d+/[\w.-]+", path)
    if top and (copy := reserved.copy_at(top[0].encode())):
        name = copy[1] if copy[0] == reserved.owner_of(core.caller) else "/".join(copy)
        return Retainer("clone", top[0], f"nokv run --discard {name}", _PRIVATE + volume)
    if path.startswith(("/.nokv/", "(")):  # NoKV's own, or out of the caller's reach
        return Retainer("clone", path, "nokv workspace list")
    old, new = shlex.quote(path), shlex.quote(f"{path}.nokv-copy")
    command = f"nokv cp -a {old} {new} && nokv mv --exchange {new} {old} && nokv rm -r {new}"
    advice = _REPLACE if pin.is_original else _REPLACE + _REMOVE
    return Retainer("clone", path, command, advice + volume)


def _history(row: Retained) -> Retainer:
    path = decode_name(row.path)
    if row.is_removed or not path.startswith("/"):
        return Retainer("history", path or f"view {row.view}", "nokv gc pending", _ENDS_ITSELF)
    return Retainer("history", path, f"nokv workspace history {shlex.quote(path)} forget")


def _retainers(
    use: Use, pins: dict[int, list[tuple[int, Retainer]]], histories: dict[int, Retainer]
) -> Iterator[Retainer]:
    flags = {_TRASH: use.in_trash, _READERS: use.is_leased, _ORIGINAL: use.is_restored}
    flags |= {_HISTORY: use.earlier == Why.HISTORY, _DRILL: use.earlier == Why.DRILL}
    yield from (one for one, is_set in flags.items() if is_set)
    if use.pins is not None:
        view, oldest, newest = use.pins
        if use.in_history and view in histories:
            yield histories[view]
        first = bisect_left(pins[view], oldest, key=itemgetter(0))
        behind = bisect_right(pins[view], newest, key=itemgetter(0))
        owners = (owner for _, owner in pins[view][first:behind])
        yield from (one for one in owners if one.kind == "clone" or not use.is_origin)
