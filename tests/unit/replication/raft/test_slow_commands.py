"""A command that takes longer than any election timeout causes no election."""

import pytest
from tests.regressions.group import committed, led
from tests.simulation.script import CONFIG

from nokv_replication import Role


@pytest.mark.parametrize("busy", [{1}, {2, 3}, {1, 2}, {1, 2, 3}])
@pytest.mark.parametrize("keeps_alive", [True, False])
def test_busy_nodes_keep_their_leader(busy: set[int], keeps_alive: bool) -> None:
    script = led()
    idle = sorted({1, 2, 3} - busy)

    def receive(node: int) -> None:
        for sender in {1, 2, 3} - {node}:
            while frames := script.links[sender, node]:
                script.groups[node].receive(sender, frames[0])
                del frames[0]
        script.step(node)

    for _ in range(3 * CONFIG.election_max_ns // CONFIG.heartbeat_ns):
        script.wait(CONFIG.heartbeat_ns)
        for node in busy if keeps_alive else ():
            script.clocks[node].enter(script.now_ns)
            script.groups[node].keep_alive()
        for node in idle * 3:
            receive(node)
    for node in sorted(busy):
        receive(node)
    assert (script.role(1) == Role.LEADER) == keeps_alive
    if keeps_alive:
        script.propose(1, b"next")
        script.settle()
        assert committed(script, b"next")
        assert {group.status().term for group in script.groups.values()} == {1}
