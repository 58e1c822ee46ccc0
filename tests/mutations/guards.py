"""The guards of replication, each with the text that switches it off.

A guard is a piece of source in one module, what replaces it, and the tests likely to notice, the
likeliest first. Text that is no longer there exactly once is an error, not a guard that held.
"""

from pathlib import Path

from tests.mutations.consensus import ACKS, APPENDS, DURABILITY, ELECTIONS, READS, STATE
from tests.mutations.guard import Guard, mutated
from tests.mutations.operations import CHANGES, IMAGE, NETWORK, WIRE

GUARDS: dict[str, Guard] = {
    **APPENDS,
    **ACKS,
    **ELECTIONS,
    **READS,
    **DURABILITY,
    **STATE,
    **IMAGE,
    **WIRE,
    **CHANGES,
    **NETWORK,
}

ROOT = Path(__file__).parents[2]


def missing(names: list[str]) -> list[str]:
    """Return the guards that cannot be switched off: their text or one of their tests is gone."""
    lost = []
    for name in names:
        guard = GUARDS[name]
        try:
            for path, changed in mutated(ROOT / guard.package, guard).items():
                compile(changed, path, "exec")
        except (OSError, SyntaxError, ValueError) as error:
            lost.append(f"{name}: {error}")
        files = [ROOT / test.partition("::")[0] for test in guard.tests]
        lost += [f"{name}: there is no {file}" for file in files if not file.exists()]
    return lost
