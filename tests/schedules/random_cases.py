"""Random programs for two mounts, and random schedules of them."""

from __future__ import annotations

import random
from collections.abc import Iterator

from tests.schedules.cases import INLINE, KNOWN, LARGE_MAPS, READ, REPLACE_TWICE, THREE, TWO
from tests.schedules.explore import Case, Schedule

SCHEDULES = 20
"""Of each random case."""

APPENDS = ("append", "append", "read", "sync", "later", "truncate", "lock")
WRITES = ("write", "write", "read", "sync", "later", "lock")
FILLS = ("write", "fill", "read", "sync")
COUNTS = ("count", "count", "count; sync", "count; later", "read; count")
REMOVALS = ("rename g f", "unlink f", "rename f h; rename g f")
ROTATION = "rename f h; open f create; append zz"
FAULTS = ((), (), ("lose",), ("end", "expire"), ("die", "expire"))
SESSION_FAULTS = (("lose",), ("end", "expire"), ("end", "expire"), ("die", "expire"))


def run_seed(seed: int, schedules: int = SCHEDULES) -> None:
    """Run random schedules of a seed's case. Raise Broken, with the case as a note."""
    rng = random.Random(seed)
    case = random_case(rng)
    try:
        for _ in range(schedules):
            Schedule(case, [], rng).run()
    except Exception as error:
        error.add_note(str(case))
        raise


def random_case(rng: random.Random) -> Case:
    """Return two or three short programs."""
    draw = rng.choice((_changes, _changes, _counts, _replacements, _removals, _appends))
    return draw(rng, rng.choice((1.0, 1.0, 0.0)))


def _changes(rng: random.Random, valid_s: float) -> Case:
    """Return programs that change one file, while another one may take its name."""
    verbs = rng.choice((APPENDS, WRITES, APPENDS + WRITES, FILLS))
    words = (2 * letter for letter in "abcdeijklmnopqrstuvwxy")
    mounts = rng.choice(("AAB", "AAB", "AB", "AA"))
    programs = [(mount, _change(rng, verbs, words)) for mount in mounts]
    faults = rng.choice(FAULTS)
    if rng.random() < 0.4 and "die" not in faults:
        names = REMOVALS if verbs is FILLS else (*REMOVALS, ROTATION)
        programs[rng.randrange(len(mounts))] = rng.choice(mounts), rng.choice(names)
    before = (*KNOWN, ("B", "open f; read; close"))
    return Case(tuple(programs), TWO, before, faults, valid_s)


def _change(rng: random.Random, verbs: tuple[str, ...], words: Iterator[str]) -> str:
    how = rng.choice(("", " append", " truncate")) if "append" in verbs else ""
    steps = [f"open f{how}"]
    for drawn in rng.choices(verbs, k=rng.randint(1, 3)):
        verb = "append" if drawn == "write" and how == " append" else drawn
        steps.append(f"{verb} {next(words)}" if verb in {"append", "write"} else verb)
    return "; ".join([*steps, "close"])


def _removals(rng: random.Random, valid_s: float) -> Case:
    """Return programs of one mount, where a file remains usable after it has lost its name."""
    steps = rng.choices(("write {}; sync", "write {}; later", "fill; sync", "read"), k=2)
    change = "; ".join(["open f", *steps, "read", "close"]).format("aa", "bb")
    return Case((("A", change), ("A", rng.choice(REMOVALS))), TWO, KNOWN, valid_s=valid_s)


def _appends(rng: random.Random, valid_s: float) -> Case:
    """Return programs that append and open a file, while their mount has a fault."""
    others = ("open f append; append bb; close", f"{READ}; close")
    programs = ("A", "open f append; append aa; close"), (rng.choice("AAB"), rng.choice(others))
    return Case(programs, faults=rng.choice(SESSION_FAULTS), valid_s=valid_s)


def _counts(rng: random.Random, valid_s: float) -> Case:
    """Return programs that increment one number under a lock."""
    programs = tuple(
        (mount, "; ".join(["open f", *rng.choices(COUNTS, k=rng.randint(1, 2)), "close"]))
        for mount in rng.choice(("AB", "ABB", "AAB"))
    )
    return Case(programs, faults=rng.choice(((), *SESSION_FAULTS)), valid_s=valid_s)


def _replacements(rng: random.Random, valid_s: float) -> Case:
    """Return programs that read a file while it is replaced, and while its bytes are moved."""
    compact, repack = (rng.choice("AB"), "compact f"), (rng.choice("AB"), "repack f")
    files, before, moves = rng.choice(
        (
            (THREE, (), ()),
            (THREE, (), (repack,)),
            ((), INLINE, (("A", "move"),)),
            ((), INLINE, (compact,)),
            ((), LARGE_MAPS, ()),
        )
    )
    reads = "; close; ".join([READ] * rng.randint(1, 2))
    programs = (("A", REPLACE_TWICE), (rng.choice("AB"), reads), *moves)
    return Case(programs, files, before, valid_s=valid_s, is_packed=repack in moves)
