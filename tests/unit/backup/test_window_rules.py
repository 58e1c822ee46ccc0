"""The rules of restoring to a moment, in all schedules of small models, and without each rule."""

from itertools import accumulate, combinations, product
from typing import NamedTuple

import pytest
from tests.unit.backup.test_stream_rules import search

END = 4
"""The last version. Each entry takes one unit of cluster time."""


class World(NamedTuple):
    now: int = 0
    shipped: int = 0
    changed: int = 0
    """The entry that changed `keep`, or 0."""
    stored: int | None = None
    """The start of the new `keep` according to the bucket."""
    done: int = 0
    """The number of collected rows."""
    known: tuple = (0, None)
    """`changed` and `mark` as the collector has read them."""
    collector: str = "find"
    mark: int | str | None = None
    restored: int | None = None


class Model(NamedTuple):
    """A file is removed at version 1. What else shows its object ends at version 2.

    That `guard` is the record of an ended pin, the row of a dead or flattened view, or the hold
    of a copy. It is collected first, and then the row of the file deletes the object.
    """

    guard: str = ""
    keeps: tuple = (1, 3)
    walls: tuple = (0, 1, 2, 3, 4)
    bug: str = ""

    @property
    def rows(self):
        return (2, 1) if self.guard and self.bug != "a pin leaves no record" else (1,)

    def earliest(self, w):
        end, (old, new) = self.walls[w.shipped], self.keeps
        if w.stored is None:
            return end - old
        return end - new if self.bug == "only the last keep" else max(w.stored - old, end - new)

    def steps(self, w):
        if w.now < END:
            yield w._replace(now=w.now + 1)
            yield w._replace(now=w.now + 1, changed=w.changed or w.now + 1)
        yield w._replace(shipped=w.now)
        if w.changed:
            at = 0 if self.bug == "a deposed leader dates the keep" else w.changed
            yield w._replace(stored=self.walls[at])
        if w.done < len(self.rows):
            yield from self.collect(w)
        yield from self.restore(w)

    def is_free(self, w):
        death, (changed, mark) = self.rows[w.done], w.known
        keep = 0 if self.bug == "keep is ignored" else self.keeps[bool(changed)]
        age = w.now - death
        if self.bug != "only cluster time counts":
            age = min(age, self.walls[w.now] - self.walls[death])
        if mark == "all":
            return age >= keep and self.bug == "a bare mark is ignored"
        if death == 2 and self.bug == "a drill keeps no record":
            mark = None
        return age >= keep and (mark is None or death <= mark or self.bug == "versions are ignored")

    def collect(self, w):
        changed, mark = w.known
        match w.collector:
            case "find":
                yield w._replace(known=(w.changed, w.mark))
                if self.is_free(w):
                    skips = not w.done and self.bug == f"a {self.guard} skips the check"
                    yield w._replace(collector="delete" if skips else "keep")
            case "keep":
                is_same = changed == w.changed or self.bug == "keep is not read again"
                yield w._replace(collector="ship" if is_same else "find")
            case "ship" if not changed or w.stored is not None or self.bug == "keep is not stored":
                shipped = w.shipped if self.bug == "ticks are not shipped" else w.now
                yield w._replace(collector="marks", shipped=shipped)
            case "marks":
                is_same = mark == w.mark or self.bug == "marks are not read again"
                yield w._replace(collector="delete" if is_same else "find")
            case "delete":
                yield w._replace(collector="find", done=w.done + 1)

    def restore(self, w):
        if w.restored is not None:
            yield w._replace(mark=w.restored)
        elif w.mark is None and self.bug != "the mark comes last":
            yield w._replace(mark="all")
        else:
            for moment in range(max(0, self.earliest(w)), 3):
                applied = sum(wall <= moment for wall in self.walls[1 : w.shipped + 1])
                yield w._replace(restored=applied)

    def is_harmed(self, _, w):
        # A view's pin remains until its row is collected, which is after version 2.
        needed = 3 if self.bug == "the pin of an ended view is trusted" else 2 if self.guard else 1
        return w.done == len(self.rows) and w.restored is not None and w.restored < needed

    def harm(self):
        return search(World(), self.steps, self.is_harmed)


LONGER, SHORTER, STALLED = Model(), Model(keeps=(3, 1)), Model(walls=(0, 1, 1, 1, 2))
BUGS = {
    "keep is ignored": LONGER,
    "keep is not read again": LONGER,
    "keep is not stored": SHORTER,
    "only the last keep": LONGER,
    "a deposed leader dates the keep": LONGER,
    "only cluster time counts": STALLED,
    "ticks are not shipped": LONGER,
    "the mark comes last": LONGER,
    "a bare mark is ignored": LONGER,
    "versions are ignored": LONGER,
    "marks are not read again": LONGER,
    "a pin leaves no record": Model("record"),
    "a drill keeps no record": Model("record"),
    "a record skips the check": Model("record"),
    "a hold skips the check": Model("hold"),
    "a view skips the check": Model("view"),
    "the pin of an ended view is trusted": Model("view"),
}


@pytest.mark.parametrize("model", [LONGER, SHORTER, STALLED, Model("view")])
def test_no_schedule_loses_an_object_of_the_window_or_of_a_drill(model):
    assert model.harm() is None


@pytest.mark.parametrize("bug", BUGS)
def test_each_rule_is_needed(bug):
    assert BUGS[bug]._replace(bug=bug).harm()


@pytest.mark.parametrize("bug", ["", "no copy", "the parent is not checked", "marks come first"])
def test_a_drill_of_a_drill_outlives_its_parent(bug):
    """The collector deletes after it has seen that the parent is gone, and no other mark."""

    def steps(world):
        is_gone, child, seen = world
        yield True, child, seen
        if not child:
            yield is_gone, "marked", seen
        elif not is_gone or bug == "the parent is not checked":
            yield is_gone, "done", seen
        reads = [is_gone, not child or bug == "no copy"][:: -1 if bug == "marks come first" else 1]
        if seen < 2 and reads[seen]:
            yield is_gone, child, seen + 1

    assert bool(search((False, "", 0), steps, lambda _, w: w[1:] == ("done", 2))) == bool(bug)


@pytest.mark.parametrize("bug", ["", "no image before", "no image behind a gap"])
def test_pruning_keeps_every_moment_of_the_window(bug):
    def loses(images, gap, earliest):
        def moments(kept):
            return {at for one in kept for at in range(earliest, 7) if one <= at < end(one)}

        def end(image):
            return gap if image < gap else 7

        kept = [*images[-2:], *[one for one in images if one > earliest][:1]]
        if bug != "no image before":
            kept += [one for one in images if one <= earliest][-1:]
        if bug != "no image behind a gap":
            kept += [one for one in images if one >= gap][:1]
        return moments(kept) != moments(images)

    cases = product(combinations(range(7), 5), range(7), range(7))
    assert any(loses(*case) for case in cases) == bool(bug)


@pytest.mark.parametrize(
    "bug", ["", "no raise", "the note is not raised", "placing does not raise", "times compared"]
)
def test_a_moved_file_is_restored_or_its_loss_is_reported(bug):
    """Shard 0 places a tree, the target makes it and copies, the source notes that and removes."""

    def is_wrong(clocks, until, is_mirrored):
        placed, made, copied, noted, removed = clocks
        if bug != "placing does not raise":
            made = max(made, placed)
        copied = max(made, copied)
        floor = 0 if bug == "no raise" else copied
        _, raised, removed = accumulate((floor, noted, removed), max)
        if bug != "the note is not raised":
            noted = raised
        target = [wall for wall in (made, copied)[: 1 + is_mirrored] if wall <= until]
        lags = max(target, default=-1) < copied if bug == "times compared" else len(target) < 2
        if noted <= until and lags:
            return is_mirrored  # a false alarm
        return removed <= until and (len(target) < 2 or placed > until)

    cases = product(product(range(3), repeat=5), range(3), (False, True))
    assert any(is_wrong(*case) for case in cases) == bool(bug)
