"""Judge a merge, an undo or a refresh amid users, locks, quotas and marks."""

from __future__ import annotations

from collections.abc import Collection

from hypothesis import note
from tests.merging import oracle, properties
from tests.merging.machine import SEEN, How, check_refusal, check_result, described
from tests.merging.together.expected import Place, Saved, below, put
from tests.merging.together.rights import UIDS, may_read
from tests.merging.together.world import DENIED, World
from tests.merging.trees import Thing, Tree, is_within, views
from tests.merging.watching import step_limit

from nokv import MergeResult
from nokv.errors import CrossesView, MergeConflict, QuotaExceeded


async def judge(
    world: World,
    user: str,
    call,
    base: Tree,
    source: Saved,
    target: str,
    *,
    how: How,
    locks: Collection[Place],
    kind: str,
) -> MergeResult | None:
    """Run `call(fs, **options)`, and return its result unless it is refused for a good reason.

    Root repeats what a user may not do. The patterns of `how` are used only after a conflict.
    """
    before = below(world.tree, target)
    sides = properties.Sides(base, source.tree, before, frozenset())
    verdict = oracle.merge(*sides)
    removed = {base[path][:2] for path in base.keys() - (source.tree.keys() & before.keys())}
    if "removed around it" in verdict.conflicts and removed & world.prefixes:
        verdict = verdict._replace(is_open=True)  # a prefix returns with a new key: see twins.py
    locked = {path: thing for path, thing in before.items() if thing[:2] in locks}
    for name, tree in zip(("base", "source", target), sides, strict=False):
        note(f"    # {name}: {described(tree)}")
    now = how._replace(ours=(), theirs=())
    while True:
        try:
            with step_limit(2 if how.is_large else None):
                options = {"ours": now.ours, "theirs": now.theirs, "replace": how.is_large}
                result = await call(world.users[user], **options)
            break
        except DENIED as error:
            note(f"    # {user}: {error!r}")
            assert world.may_be_denied(user, *sides[:3])
            is_open = all(may_read(one, UIDS[user]) for tree in sides[:3] for one in tree.values())
            if now.theirs:  # it may have to change what another user has added to the clone
                added = {path: one for path, one in before.items() if path not in base}
                is_open &= not (added and world.may_be_denied(user, added))
            assert kind != "own update" or how.is_large or not is_open, "an update is denied"
            user = "root"
        except QuotaExceeded:
            assert any(is_within(target, top) for top in world.quotas)
            if verdict.tree and not verdict.is_open:
                part = {path: Thing(0, 0, *one[:3], 0) for path, one in verdict.tree.items()}
                assert how.is_large or world.exceeds_quota(put(world.tree, target, part))
            SEEN["merge over quota"] += 1
            return None
        except (MergeConflict, CrossesView) as error:
            note(f"    # {user}: {error!r}")
            if any(one.kind == "locked" for one in getattr(error, "conflicts", ())):
                assert locked, "nothing is locked"
                SEEN["locked"] += 1
                return None
            check_refusal(error, sides, verdict, now)
            if now == how:
                return None
            now = how
        await world.confirm(world.tree)

    after = await world.copy(target)
    note(f"    # {user} got: {described(after)}")
    if kind == "refresh" and (verdict.conflicts or verdict.is_open):  # the target wins some
        properties.check_nothing_is_lost(sides, after, result, ours=True)
    else:
        check_result(result, sides, verdict, after)
    assert locked.items() <= after.items(), "a locked file has changed"
    marked = {
        after[path].view
        for path in views(after)
        if await world.fs.is_incomplete(f"{target}/{path}")
    }
    predicted = world.expected.merged(target, source, after, marked)
    assert not world.exceeds_quota(predicted), "a quota is exceeded"
    await world.confirm(predicted)
    SEEN[kind] += bool(result.changes)
    return result
