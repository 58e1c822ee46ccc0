"""The workload `model` names the first wrong answer of each bug that is planted in a real run."""

import pytest
from tests.linearizability.planting import campaign

from nokv_campaign.runs import Outcome
from nokv_campaign.workloads.model.calls import CHANGES

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

PUBLISH = """
from nokv.client.fs import AsyncClient

async def in_two_steps(fs, path, files, mode, publish=AsyncClient.publish, **more):
    first, *others = files.items()
    await publish(fs, path, dict([first]), mode, **more)
    await publish(fs, path, dict(others), "merge")

AsyncClient.publish = in_two_steps
"""
"""The first file of a publish appears before the others."""

SNAPSHOTS = """
from contextlib import suppress
from msgspec.structs import replace
from nokv.state.machine import StateMachine
from nokv.types.reads import BodyMap

def present_first(machine, caller, request, read=StateMachine.read):
    if isinstance(request, BodyMap):
        with suppress(OSError):
            return read(machine, caller, replace(request, at_version=0))
    return read(machine, caller, request)

StateMachine.read = present_first
"""
"""A snapshot shows the present contents of each file that still exists."""

COLLECTION = """
from msgspec.structs import replace
from nokv.state.ops.gc import collect_objects
from nokv.state.reads import gc

def without_pins(source, read=gc.read_guards):
    return replace(read(source), pins=lambda view: ())

collect_objects.read_guards = gc.read_guards = without_pins
"""
"""The collector deletes objects that only snapshots and clones need."""

HISTORY = """
from msgspec.structs import replace
from nokv.state.ops.gc import collect_objects
from nokv.state.reads import gc

def without_history(source, read=gc.read_guards):
    return replace(read(source), pins=source.stored_pins)

collect_objects.read_guards = gc.read_guards = without_history
"""
"""The collector deletes objects that only the history needs."""

ORPHANS = """
from nokv.server.worker.garbage_collector import Collector

end_of = Collector._end_of
Collector._end_of = lambda self, listed: end_of(self, listed) if listed.session.alive else 0
"""
"""The collector leaves the uploads of dead clients."""

STALE_READ = """
from nokv_replication.group import Group

Group.read_index = lambda self, done: done(self.status().applied_index)
"""
"""A node reads without asking a majority."""

READS = {"read", "open", "list", "tree", "past", "times", "history"}
BUGS = {
    "publish": (PUBLISH, {"publish"}),
    "snapshots": (SNAPSHOTS, {"past", "tree", "history"}),
    "collection": (COLLECTION, READS | {"objects"}),
    "history": (HISTORY, {"history", "objects"}),
    "orphans": (ORPHANS, {"collected"}),
    "stale read": (STALE_READ, READS | CHANGES),
}
"""Each bug, and the calls that it can affect."""


@pytest.mark.planted("campaign", "bug")
@pytest.mark.parametrize("bug", BUGS)
def test_a_bug_shows_as_an_answer_that_differs(bug, tmp_path):
    code, calls = BUGS[bug]
    verdict = campaign(tmp_path, code, "model", "partition", 30 if bug == "history" else 20)
    assert verdict.outcome == Outcome.VIOLATION
    (found,) = verdict.findings
    (wrong,) = found.operations
    assert wrong.argument[0] in calls
