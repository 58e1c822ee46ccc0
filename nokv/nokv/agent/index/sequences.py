"""Files that continue each other, such as `checkpoint-500/a.json` and `checkpoint-1000/a.json`.

They form a sequence, which is named `checkpoint-*/a.json` and counts as one file of its run.
Other numbers, as in `seed-1` or `fold-2`, name work that is done side by side.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from nokv.agent.index.fields.formats import NUMBERED
from nokv.agent.index.fields.values import Value

_EVENTS: Final = re.compile(r"(?<![^/])[^/]*?\.tfevents\.([^/]*)\Z")
_STARTED: Final = re.compile(r"(?<![^/])[A-Z][a-z]{2}\d\d_\d\d-\d\d-\d\d_[^/]*(?=/)")
"""The folder that torch and Trainer create for the events of each start: `May31_12-00-00_host`."""


@lru_cache(maxsize=65_536)
def place_of(path: str) -> tuple[str, tuple[int, ...]]:
    """Return the name of a file's sequence and its place in it. Other files keep their path."""
    started: list[str] = []
    if events := _EVENTS.search(path):
        started = re.findall(r"[0-9]+", events[1])  # the time comes first
        path = _STARTED.sub("*", path[: events.start()]) + "*tfevents*"
    numbers = [number for _, number in NUMBERED.findall(path)]
    return NUMBERED.sub(r"\1*", path), tuple(map(int, numbers + started))


def sequence_of(path: str) -> str:
    """Return the name of a file's sequence, or else its path."""
    return place_of(path)[0]


def deciding(field: str, values: Mapping[str, Value]) -> str:
    """Return the file whose value is that of its sequence: the lowest, highest, or else last."""
    files = sorted(values, key=place_of)
    numbers = {file: one for file in files if isinstance(one := values[file], int | float)}
    if numbers and field.endswith((".min", ".max")):
        return (min if field.endswith(".min") else max)(numbers, key=numbers.__getitem__)
    return files[-1]
