"""Switch off each check of tokens in turn. The bugs are generated from the source of `nokv.state`.

`planted.txt` has the program that finds each bug, or the reason why its check is redundant.
`python -m tests.tokens.bugs` searches for the programs that it lacks.
"""

from __future__ import annotations

import ast
import importlib
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, partial, reduce
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from tests.tokens import test_found, test_history, test_rules
from tests.tokens.program import BY_NAME, KINDS, Program

import nokv.state
from nokv.state.scopes import needs

PLANTED = Path(__file__).with_name("planted.txt")
REDUNDANT = "redundant: "
STEPS = 60
SEEDS = 2
"""Of each kind, in a search."""
TRIES_MAX = 60
EXAMPLES: dict[str, Callable[[], None]] = {
    name: test
    for name, test in (vars(test_rules) | vars(test_found) | vars(test_history)).items()
    if name.startswith("test_")
}

_STATE = Path(nokv.state.__file__).parent
_OF_TOKENS = re.compile(r"\b(cover|grant|token|Above|_PER_TOKEN_MAX)\b")
_PREDICATES = {
    *("has", "may_write", "reaches", "has_path", "has_session", "has_open_name", "is_open_below"),
    *("_is_covered", "_knows_origin", "_is_readable", "_may_know"),
}
_CHECKS = {"check_command", "check_session", "_check_way", "_list_by_token", "need_writer"}
_LIMITS = {"share_of": 1, "trusted_path": 1}
"""Functions that restrict their argument at this position."""
_NO_CHECKS = (needs.read, needs.filtered, needs.own, needs.steps)


class Bug(NamedTuple):
    planted: Callable[[], AbstractContextManager[object]]
    place: tuple[str, int] | str
    """The file and line of the check, or the kind of request that it belongs to."""


def finders() -> dict[str, str]:
    """Return `planted.txt`: bug -> `SEED KIND`, the name of an example, or a reason."""
    return dict(line.split("\t") for line in PLANTED.read_text().splitlines())


BUGS = {name: finder for name, finder in finders().items() if not finder.startswith(REDUNDANT)}


def run(finder: str) -> None:
    if finder.startswith("test_"):
        EXAMPLES[finder]()
    else:
        seed, kind = finder.split()
        Program(int(seed), [BY_NAME[kind]] if kind in BY_NAME else []).run(STEPS)


run_once = cache(run)


def finds(finder: str, bug: Bug) -> bool:
    """Whether a program fails with the bug. Without the bug, it must pass."""
    run_once(finder)
    with bug.planted():
        try:
            run(finder)
        except Exception, pytest.fail.Exception:  # noqa: BLE001 - any failure counts
            return True
    return False


# ---------------------------------------------------------------- the bugs


@cache
def bugs() -> dict[str, Bug]:
    found = {
        f"needs.NEEDS: {kind.__name__}": Bug(
            partial(patch.dict, needs.NEEDS, {kind: needs.read}), kind.__name__
        )
        for kind, need in needs.NEEDS.items()
        if need not in _NO_CHECKS
    }
    for path in sorted(_STATE.rglob("*.py")):
        text = path.read_text()
        if path.parent.name == "check" or path.name == "tokens.py" or not _OF_TOKENS.search(text):
            continue
        for names, function in _functions(ast.parse(text)):
            for node, replacement in _sites(function, is_guard=path.parent.name == "scopes"):
                old = ast.unparse(node).split("\n")[0][:60]
                name = f"{path.stem}.{'.'.join(names)}: {old} -> {replacement}"
                while name in found:
                    name += "'"
                plant = partial(_planted, path, text, names, node, replacement)
                found[name] = Bug(plant, (str(path), node.lineno))
    return found


def _functions(module: ast.Module) -> Iterator[tuple[tuple[str, ...], ast.FunctionDef]]:
    for node in module.body:
        if isinstance(node, ast.FunctionDef):
            yield (node.name,), node
        elif isinstance(node, ast.ClassDef):
            methods = (one for one in node.body if isinstance(one, ast.FunctionDef))
            yield from (((node.name, one.name), one) for one in methods)


def _called(node: ast.AST) -> str:
    function = getattr(node, "func", None)
    return getattr(function, "attr", "") or getattr(function, "id", "")


def _sites(function: ast.FunctionDef, *, is_guard: bool) -> Iterator[tuple[Any, str]]:
    """Yield the parts of a function that restrict a token, each with what switches it off."""
    is_for_tokens = is_guard or "cover: Cover," in ast.unparse(function.args) + ","
    for node in ast.walk(function):
        if _called(node) == "cover_of" and not is_guard:
            yield node, "None"
        elif _called(node) in _PREDICATES:
            yield node, "True"
        elif isinstance(node, ast.Call) and _called(node) in _LIMITS:
            yield node, ast.unparse(node.args[_LIMITS[_called(node)]])
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith("caller"):
            if node.attr in ("grant", "token"):
                yield node, "None" if node.attr == "grant" else "0"
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            if is_guard or _called(node.value) in _CHECKS:
                yield node, "pass"
        elif isinstance(node, ast.If) and isinstance(node.body[-1], ast.Raise):
            if is_for_tokens or _OF_TOKENS.search(ast.unparse(node.test)):
                yield node.body[-1], "pass"
        elif isinstance(node, ast.BoolOp):
            yield from _operands(node, is_guard=is_guard)


def _operands(node: ast.BoolOp, *, is_guard: bool) -> Iterator[tuple[ast.expr, str]]:
    """Yield the conditions that must hold together with a scope, or in a guard."""
    if is_guard or any(_called(one) in _PREDICATES for one in node.values):
        for one in node.values:
            is_test = not isinstance(one, ast.Attribute) and "None" not in ast.unparse(one)
            if is_test and _called(one) not in _PREDICATES:
                yield one, str(isinstance(node.op, ast.And))


def _definition(code: CodeType, name: str) -> CodeType:
    """Return the code of a function or class. A generic one lies in that of its parameters."""
    inner = {one.co_name: one for one in code.co_consts if isinstance(one, CodeType)}
    return inner.get(name) or _definition(inner[f"<generic parameters of {name}>"], name)


@contextmanager
def _planted(
    path: Path, text: str, names: tuple[str, ...], node: Any, replacement: str
) -> Iterator[None]:
    """Give a function the code that it has with one part replaced."""
    lines = text.split("\n")
    first, last = node.lineno - 1, node.end_lineno - 1
    changed = lines[first][: node.col_offset] + replacement + lines[last][node.end_col_offset :]
    lines[first : last + 1] = [changed]
    code = compile("\n".join(lines), str(path), "exec")
    for name in names:
        code = _definition(code, name)
    module = ".".join(("nokv.state", *path.relative_to(_STATE).with_suffix("").parts))
    function: Any = reduce(getattr, names, importlib.import_module(module))
    original: CodeType = function.__code__
    function.__code__ = code.replace(co_freevars=original.co_freevars)
    try:
        yield
    finally:
        function.__code__ = original


# ---------------------------------------------------------------- the search


def _reaching(places: set[object]) -> dict[object, list[str]]:
    """Return for each place the programs that get there."""
    found: dict[object, list[str]] = defaultdict(list)
    files = {place[0] for place in places if isinstance(place, tuple)}
    reached: set[object] = set()

    def trace(frame: FrameType, _event: str, _argument: object) -> Any:
        if frame.f_code.co_filename not in files:
            return None
        reached.add((frame.f_code.co_filename, frame.f_lineno))
        return trace

    programs = [f"{seed} {kind.__name__}" for seed in range(3, 3 + SEEDS) for kind in KINDS]
    for finder in programs + [f"{seed} all" for seed in range(10 * SEEDS)]:
        reached.clear()
        sys.settrace(trace)
        try:
            run(finder)
        finally:
            sys.settrace(None)
        for place in reached & places:
            found[place].append(finder)
    return found


def search() -> int:
    """Rewrite `planted.txt`, and return how many bugs no program finds."""
    known = {
        name: finder
        for name, finder in finders().items()
        if name in bugs() and (finder in EXAMPLES or not finder.startswith("test_"))
        if finder.startswith(REDUNDANT) or finds(finder, bugs()[name])
    }
    for name in bugs().keys() - known.keys():
        if example := next((one for one in EXAMPLES if finds(one, bugs()[name])), None):
            known[name] = example
    missing = {name: bug for name, bug in bugs().items() if name not in known}
    reaching = _reaching({bug.place for bug in missing.values()}) if missing else {}
    for name, bug in missing.items():
        tries = reaching.get(bug.place, [])[:TRIES_MAX]
        if isinstance(bug.place, str):
            kind = bug.place if bug.place in BY_NAME else "MergeSteps"
            tries = [f"{seed} {kind}" for seed in range(TRIES_MAX // 2)]
        if finder := next((one for one in tries if finds(one, bug)), None):
            known[name] = finder
        else:
            print(f"{len(tries)} programs do not find {name}", flush=True)
    PLANTED.write_text("".join(f"{name}\t{known[name]}\n" for name in sorted(known)))
    return len(bugs()) - len(known)


if __name__ == "__main__":
    sys.exit(bool(search()))
