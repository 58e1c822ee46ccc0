"""Switches off one rule of the product by editing its function, and expects a test to fail."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest


class Rule(NamedTuple):
    """A function, a text in it, the text without the rule, and the test that must notice."""

    function: Any
    old: str
    new: str
    test: Callable[[], object]

    def check_is_needed(self) -> None:
        """Fail unless the test passes with the rule, and fails without it."""
        self.test()
        noticed = pytest.raises((AssertionError, pytest.fail.Exception))
        with edited(self.function, self.old, self.new), noticed:
            self.test()


@contextmanager
def edited(function: Any, old: str, new: str) -> Iterator[None]:
    """Replace a text in a function for the length of a block."""
    function = inspect.unwrap(getattr(function, "fget", function))
    source = inspect.getsource(function)
    assert source.count(old) == 1
    source = source.replace(old, new)
    made: dict[str, Any] = {}
    if source.startswith(" "):  # `super()` needs a class around it
        exec(f"class Owner:\n{source}", function.__globals__, made)
        made = dict(vars(made["Owner"]))
    else:
        exec(source, function.__globals__, made)
    changed = inspect.unwrap(made[function.__name__])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(function, "__code__", getattr(changed, "fget", changed).__code__)
        yield
