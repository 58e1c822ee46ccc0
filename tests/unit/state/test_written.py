"""The counts behind the metrics `nokv_state_written_*`."""

from unittest.mock import patch

from tests.unit.state.shard import Shard, at

from nokv.types.commands import Create
from nokv.types.views import HELD, SnapshotCreate


def test_they_add_up_to_what_the_store_receives_and_history_needs_a_snapshot():
    def create(name):
        before, kind = shard.machine.written(), type(shard.kv)
        with patch.object(kind, "write", autospec=True, side_effect=kind.write) as write:
            shard.do(Create(at(), name, 0o644))
        rows = [row for call in write.call_args_list for row in call.args[2]]
        after = shard.machine.written()
        grown = [sum(after[one][n] - before[one][n] for one in after) for n in (0, 1)]
        assert grown == [len(rows), sum(len(key) + len(value or b"") for key, value in rows)]
        return {one for one in after if after[one] != before[one]}

    shard = Shard()
    assert create(b"a") == {"current", "events", "results"}
    shard.do(SnapshotCreate(at(), "s", b"/", HELD))
    assert create(b"b") == {"current", "events", "results", "history"}
