"""Takes away everything that could let two runs of one seed differ.

- The functions of `time` show the simulated time. A reference to a real one, which a module took
  when it was imported, is refused.
- `os.urandom` and `secrets` follow from the seed. A generator without a seed is refused.
- The place of an object in a set does not depend on its address, and the process id is fixed.
- `fix_hash_seed` does the same for strings.
"""

from __future__ import annotations

import gc
import os
import random
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from functools import cache
from types import FunctionType
from typing import Any, NoReturn

import msgspec
from tests.simulation.whole.loop import Loop

WALL_S = 1.7e9
"""The wall clock at the beginning."""
PACKAGES = "nokv"
"""The beginning of the names of the product's modules, the model's and the campaigns'."""

_CLOCKS = {"monotonic": 0.0, "perf_counter": 0.0, "clock_gettime": 0.0, "time": WALL_S}
_REAL = [getattr(time, name + unit) for name in _CLOCKS for unit in ("", "_ns")]
_SHARED = [one for one in vars(random).values() if getattr(one, "__self__", None) is random._inst]

refusals: list[str] = []
"""Also those whose exception the product has caught."""


class Unrepeatable(BaseException):
    """Something has used a real clock, or random numbers that do not follow from the seed."""


def fix_hash_seed() -> None:
    """Start this program again, unless the order of strings in sets is the same in each start."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})


def seal(loop: Loop, rng: random.Random) -> None:
    """Change this process for good. All modules of the run must be imported by now."""
    prepare()
    simulate_clocks(loop)
    _seed_randomness(rng)
    os.getpid = lambda: 1


@cache
def prepare() -> None:
    """Do the slow part of `seal`, which is the same for all seeds."""
    for name, module in list(sys.modules.items()):
        if name.startswith(PACKAGES):
            _replace_captured(vars(module))
    for one in gc.get_objects():
        if isinstance(one, type) and str(vars(one).get("__module__")).startswith(PACKAGES):
            if one.__hash__ is object.__hash__ or _is_struct_with_identity(one):
                one.__hash__ = _number_of
        elif type(one) is FunctionType and (one.__module__ or "").startswith(PACKAGES):
            _replace_captured(one.__kwdefaults__ or {})
            if one.__defaults__:
                one.__defaults__ = tuple(map(_unless_real, one.__defaults__))


def _is_struct_with_identity(kind: type) -> bool:
    return issubclass(kind, msgspec.Struct) and not kind.__struct_config__.eq


def _refuse(what: str) -> NoReturn:
    refusals.append(f"The run has used {what}:\n{''.join(traceback.format_stack(limit=6)[:-2])}")
    raise Unrepeatable(what)


def simulate_clocks(loop: Loop) -> None:
    """Let the functions of `time` show the loop's time, for good."""
    for name, base_s in _CLOCKS.items():
        setattr(time, name, lambda *_, base_s=base_s: base_s + loop.now_s)
        setattr(time, f"{name}_ns", lambda *_, base_s=base_s: int((base_s + loop.now_s) * 1e9))


def _seed_randomness(rng: random.Random) -> None:
    seed = random.Random.seed

    def seed_or_refuse(self: random.Random, a: Any = None, version: int = 2) -> None:
        if a is None:
            _refuse("a random generator without a seed")
        seed(self, a, version)

    os.urandom = random._urandom = rng.randbytes
    random.Random.seed = seed_or_refuse
    tempfile._Random = lambda: rng
    for name, one in list(vars(random).items()):
        if any(one is other for other in _SHARED):
            setattr(random, name, _refusing(f"random.{name}"))


def _refusing(name: str) -> Callable[..., NoReturn]:
    return lambda *_, **__: _refuse(f"the real {name}")


def _unless_real(value: object) -> object:
    is_real = callable(value) and any(value is one for one in (*_REAL, *_SHARED))
    return _refusing(value.__name__) if is_real else value


def _replace_captured(names: dict[str, object]) -> None:
    for name, value in names.items():
        names[name] = _unless_real(value)


_numbers: dict[int, tuple[int, object]] = {}
"""By address. It keeps each object, so that no other one gets that address."""


def _number_of(one: object) -> int:
    return _numbers.setdefault(id(one), (len(_numbers), one))[0]
