"""The model has each command and read, or this file has the reason why it does not."""

from __future__ import annotations

import ast
import inspect
from typing import get_args

from nokv.types.commands import Op
from nokv.types.reads import Read
from nokv_model import model, reads

STORAGE = "It reports stored rows or background work, and the model has neither."
PLANNING = "Its answer may contain more than is needed. tests/machine/planning.py checks it."
OF_TOKENS = "Only publishes of tokens create its rows. tests/tokens has the oracle for those."

NOT_MODELLED = {
    "GetDrops": f"{STORAGE} The machine checks each answer against `State.droppable`.",
    "GetPending": STORAGE,
    "GetPendingDrops": STORAGE,
    "GetWaiting": STORAGE,
    "ListWaitingSessions": STORAGE,
    "ListHolds": f"{STORAGE} tests/machine/repacking.py checks the live bytes in it.",
    "ListPins": STORAGE,
    "ListLocks": "It reports the stored lock tables. test_clients.py checks who sees which.",
    "ListRetained": STORAGE,
    "ListMoments": "It repeats GetAttr at each moment. tests/machine/moment_rights.py checks it.",
    "ListEndedPins": STORAGE,
    "FindImported": "Its answer may contain more than is needed. test_stored_imports.py uses it.",
    "ListInline": f"{STORAGE} tests/machine/repacking.py checks the bytes in it.",
    "ListBodies": STORAGE,
    "CompareFiles": "Its answer depends on how bytes are cut into extents, which is open.",
    "Compare": "It pages through stored rows. Accept decides the same question, and is modelled.",
    "GetSides": PLANNING,
    "FindChanges": PLANNING,
    "ReadNodes": PLANNING,
    "ListNodes": PLANNING,
    "ListNamed": OF_TOKENS,
    "ForgetNamed": OF_TOKENS,
}


def dispatched(module):
    """Return the names of the classes that a module tests for, with `case` or `isinstance`."""
    tested = []
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        match node:
            case ast.MatchClass(kind) | ast.Call(ast.Name("isinstance"), [_, kind]):
                tested += ast.unparse(kind).split(" | ")
    return {name.rpartition(".")[2] for name in tested}


def test_each_request_is_modelled_or_has_a_reason():
    requests = {kind.__name__ for kind in (*get_args(Op), *get_args(Read))}
    modelled = {kind.__name__ for kind in model.HANDLERS} | dispatched(model) | dispatched(reads)
    assert requests - modelled == set(NOT_MODELLED)
