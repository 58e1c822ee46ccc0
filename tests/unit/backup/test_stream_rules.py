"""The rules of continuous backup, in all schedules of small models, and without each rule.

Entry `i` of the log frees object `i`, so the state at index `i` needs all later objects. The switch
counts its changes, and is on while that number is odd. Any step may be delayed for ever, which is
how a store that is down, a dead process and a deposed leader look to the others.
"""

from typing import NamedTuple

import pytest


class World(NamedTuple):
    index: int = 0
    switch: int = 1
    announced: int = 0
    """The newest change of the switch that the bucket has."""
    objects: frozenset = frozenset()
    """(stream, first, last); an image has `first` 0."""
    deleted: int = 0
    is_marked: bool = False
    puts: frozenset = frozenset()
    """What the leaders have read from their nodes, and the bucket may receive at any time."""
    doomed: frozenset = frozenset()
    collector: tuple = ("find",)
    restore: tuple = ("begin",)


def search(start, steps, is_harmed):
    """Return a harmful step, or None if no schedule has one."""
    seen, left = {start}, [start]
    while left:
        before = left.pop()
        for after in steps(before):
            if is_harmed(before, after):
                return before, after
            if after not in seen:
                seen.add(after)
                left.append(after)
    return None


class Model(NamedTuple):
    entries: int
    switches: int
    leaders: int
    restores: bool
    bug: str = ""

    def stream(self, switch):
        return 1 if self.bug == "the stream keeps its name" else switch

    def end(self, w, switch):
        """The index that a restore reaches; -1 without an image."""
        own = sorted(one[1:] for one in w.objects if one[0] == self.stream(switch))
        end = max((last for first, last in own if not first), default=-1)
        for first, last in own:
            if first <= end + 1:
                end = max(end, last)
        return end

    def steps(self, w):
        if w.index < self.entries:
            yield w._replace(index=w.index + 1)
        if w.switch < self.switches:
            yield w._replace(switch=w.switch + 1)
        yield w._replace(announced=w.switch)
        yield from self.ship(w)
        yield from self.prune(w)
        yield from self.collect(w)
        if self.restores:
            yield from self.restore(w)

    def ship(self, w):
        for one in w.puts:
            yield w._replace(puts=w.puts - {one}, objects=w.objects | {one})
        if len(w.puts) == self.leaders or not w.announced % 2:
            return
        stream, end = self.stream(w.announced), self.end(w, w.announced)
        at = 0 if self.bug == "a deposed leader takes an image" else w.index
        segments = [(stream, end + 1, w.index)] if 0 <= end < w.index else []
        for one in {(stream, 0, at), *segments} - w.objects:
            yield w._replace(puts=w.puts | {one})

    def prune(self, w):
        for one in w.doomed:
            yield w._replace(doomed=w.doomed - {one}, objects=w.objects - {one})
        seen = w.objects | w.puts if self.bug == "unfinished images count" else w.objects
        images = sorted(one for one in seen if one[:2] == (self.stream(w.announced), 0))
        if len(images) > 1 and not w.doomed:
            stream, _, index = kept = images[-2]
            old = {one for one in w.objects if one[0] == stream and one[2] <= index}
            yield w._replace(doomed=frozenset(old - {kept}))

    def collect(self, w):
        is_early = self.bug == "marks are listed before the wait"
        match w.collector:
            case ("find",) if w.index > w.deleted and not (is_early and w.is_marked):
                yield w._replace(collector=("switch", w.index))
            case ("switch", free):
                switch = w.switch
                if self.bug == "the collector has an old switch":
                    switch = min(switch, 2)
                yield w._replace(collector=("wait", free, switch))
            case ("wait", free, switch):
                if switch % 2:
                    may = self.end(w, switch) >= free or self.bug == "the collector does not wait"
                else:
                    may = w.announced >= switch or self.bug == "off is not announced"
                skips = is_early or (self.bug == "off ignores marks" and not switch % 2)
                if may:
                    yield w._replace(collector=("delete" if skips else "marks", free))
            case ("marks", free) if not w.is_marked:
                yield w._replace(collector=("delete", free))
            case ("delete", free):
                yield w._replace(collector=("find",), deleted=free)

    def restore(self, w):
        match w.restore:
            case ("begin",) if w.announced % 2 and (end := self.end(w, w.announced)) >= 0:
                yield w._replace(restore=("mark", w.announced, end))
            case ("mark", switch, end):
                yield w._replace(restore=("check", switch, end), is_marked=True)
            case ("check", switch, end):
                if w.announced == switch or self.bug == "the switch is not checked again":
                    yield w._replace(restore=("list", switch, end))
            case ("list", switch, end):
                is_last = self.bug == "the mark comes last"
                yield w._replace(restore=("done", end if is_last else self.end(w, switch)))

    def is_harmed(self, before, w):
        if w.restore[0] == "done" and w.restore[1] < w.deleted:
            return True
        if not w.announced % 2:
            return False
        end = self.end(w, w.announced)
        return 0 <= end < w.deleted or end < self.end(before, w.announced)

    def harm(self):
        return search(World(), self.steps, self.is_harmed)


PRUNING = Model(entries=2, switches=1, leaders=2, restores=False)
SWITCHING = Model(entries=1, switches=3, leaders=1, restores=True)
LARGER = [PRUNING._replace(restores=True), SWITCHING._replace(entries=2)]
BUGS = {
    "the collector does not wait": SWITCHING,
    "marks are listed before the wait": SWITCHING,
    "the mark comes last": SWITCHING,
    "unfinished images count": PRUNING,
    "off is not announced": SWITCHING,
    "off ignores marks": SWITCHING,
    "the stream keeps its name": SWITCHING,
    "the collector has an old switch": SWITCHING,
    "a deposed leader takes an image": SWITCHING,
    "the switch is not checked again": SWITCHING,
}


@pytest.mark.parametrize(
    "model", [PRUNING, SWITCHING, *(pytest.param(one, marks=pytest.mark.long) for one in LARGER)]
)
def test_no_schedule_loses_an_object_or_shortens_the_stream(model):
    assert model.harm() is None


@pytest.mark.parametrize("bug", BUGS)
def test_each_rule_is_needed(bug):
    assert BUGS[bug]._replace(bug=bug).harm()


@pytest.mark.parametrize("bug", ["", "the move does not wait", "each shard is listed once"])
def test_a_file_that_moves_between_shards_is_restored(bug):
    """Each pair says whether the target and the source have the file."""
    listings = 2 if bug == "each shard is listed once" else 4

    def steps(world):
        nodes, bucket, listed = world
        yield (True, nodes[1]), bucket, listed
        if (nodes if bug == "the move does not wait" else bucket)[0]:
            yield (True, False), bucket, listed
        yield nodes, (nodes[0], bucket[1]), listed
        yield nodes, (bucket[0], nodes[1]), listed
        if len(listed) < listings:
            yield nodes, bucket, (*listed, bucket[len(listed) % 2])

    def is_lost(_, world):
        return world[2] == (False,) * listings

    assert bool(search(((False, True), (False, True), ()), steps, is_lost)) == bool(bug)
