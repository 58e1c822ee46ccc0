"""Programs whose schedules all run in the tests."""

from __future__ import annotations

from tests.schedules.explore import Case

TWO = (("f", "ff"), ("g", "gg"))
THREE = (*TWO, ("h", "hh"))

KNOWN = (("A", "stat f"),)
"""The kernel looks up a name before it removes it."""

READ = "open f; read"
REPLACE_TWICE = "rename g f; rename h f"


def saved(steps: str) -> tuple[tuple[str, str], ...]:
    """Return programs that create the files of THREE, with these steps before each close."""
    return tuple(("A", f"open {name} create; write {word}; {steps}; close") for name, word in THREE)


INLINE = saved("fill")
LARGE_MAPS = saved("fill; sync; fill; sync")

CASES = {
    "append to a file while it is emptied": Case(
        (("A", "open f truncate; append aa; close"), ("B", "open f append; append bb; close"))
    ),
    "append to a long open file while it is emptied": Case(
        (("A", "open f; truncate; close"), ("B", "open f append; append bb; append cc; close"))
    ),
    "append, and an answer is lost": Case(
        (("A", "open f append; append aa; close"), ("B", "open f append; append bb; close")),
        faults=("lose",),
    ),
    "append again while the mount publishes": Case(
        (("A", "open f append; append aa; append bb; close"), ("B", "open f; read; close"))
    ),
    "write and append": Case(
        (("A", "open f; write aa; write bb; close"), ("B", "open f append; append cc; close"))
    ),
    "write and append to a new file": Case(
        (("A", "open n create; append aa; close"), ("B", "open n create; write bb; close"))
    ),
    "count on three descriptors": Case(
        (("A", "open f; count"), ("B", "open f; count")), before=(("A", "open f; count; close"),)
    ),
    "rotate a log": Case(
        (("A", "rename f h; open f create; append aa; close"), ("B", "open f; read; close")), TWO
    ),
    "replace an open file": Case(
        (("A", "open g; write xx; rename g f; close"), ("B", "open f; read; close; open f; read")),
        TWO,
    ),
    "create one file twice": Case(
        (("A", "open n create; append aa; close"), ("B", "open n create; append bb; close"))
    ),
    "delete an open file": Case((("A", "open f; write aa; sync; close"), ("B", "unlink f"))),
    "a program fails while it holds a lock": Case(
        (("A", "open f; lock; unlink missing"), ("B", "open f; lock; close"))
    ),
    "a mount dies": Case(
        (("A", "open f; write aa; sync; write bb"), ("B", "open f; read; close")),
        faults=("die", "expire"),
    ),
}

READERS = {
    "delete a file while it is published": Case(
        (("A", "open f; write aa; sync; read; close"), ("A", "unlink f")), before=KNOWN
    ),
}
"""No program may get ESTALE."""

for reader in "AB":
    twice = ("A", REPLACE_TWICE), (reader, READ)
    once = ("A", "rename g f"), (reader, READ)
    READERS |= {
        f"replace an inline file twice while {reader} reads": Case(twice, (), INLINE),
        f"replace a large map twice while {reader} reads": Case(twice, (), LARGE_MAPS),
        f"replace a file twice while {reader} reads uncached": Case(twice, THREE, valid_s=0.0),
        f"move inline bytes while {reader} reads": Case((*once, ("A", "move")), (), INLINE[:2]),
        f"compact while {reader} reads": Case((*once, ("B", "compact f")), (), INLINE[:2]),
        f"rewrite a pack while {reader} reads": Case(
            (*once, ("B", "repack f")), TWO, is_packed=True
        ),
    }
