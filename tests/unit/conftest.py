"""Random unit tests also apply each entry of their state machines without caches."""

from __future__ import annotations

import pytest
from tests.machine.cold_twin import add_cold_twin

from nokv.state.machine import StateMachine

HOSTS = ("tests.unit.state.shard", "tests.unit.server.local", "tests.unit.client.loopback")
"""The modules that create the state machines of unit tests."""


@pytest.fixture(autouse=True)
def _cold_twins(request: pytest.FixtureRequest) -> None:
    if "seed" in request.fixturenames or request.node.get_closest_marker("hypothesis"):
        monkeypatch = request.getfixturevalue("monkeypatch")
        for module in HOSTS:
            monkeypatch.setattr(
                f"{module}.StateMachine", lambda kv: add_cold_twin(StateMachine(kv))
            )
