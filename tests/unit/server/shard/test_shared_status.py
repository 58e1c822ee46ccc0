"""The clients of a fleet share a status, but never miss a change or a new leader because of it."""

from itertools import count

from tests.unit.server.shard.test_holding import Call, Node
from tests.unit.state.shard import at

from nokv.server.shard.service import RENEWALS_TOGETHER, STATUS_S
from nokv.types.commands import Mkdir
from nokv.wire.rpc import Role, Status


def test_a_status_is_reused_until_something_changes():
    node = Node()
    node.service.status, node.service._ages.live = count().__next__, RENEWALS_TOGETHER + 1

    def ask(role=Role.CLIENT):
        call = Call()
        call.role = role
        node.service.handle(call, Status())
        return call.got

    assert [ask(), ask(), ask(Role.ADMIN)] == [0, 0, 1]
    node.shard.entry(*node.commands(Mkdir(at(), b"a", 0o755)))
    assert ask() == 2
    node.service.leader_node = lambda: 2
    assert ask() == 3
    node.now_s += 2 * STATUS_S
    assert ask() == 4
    node.service._ages.live = RENEWALS_TOGETHER
    assert ask() == 5
