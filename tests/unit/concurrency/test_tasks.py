"""A failure of parallel work leaves the caller's task as it was."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.frame.source import ROOT, modules

from nokv.concurrency.tasks import all_or_none, shielded
from nokv.errors import Unavailable


@pytest.mark.parametrize("in_block", [False, True])
def test_timeouts_work_after_a_failure(in_block: bool) -> None:
    async def fail() -> None:
        raise Unavailable("no node answers")

    async def work() -> None:
        async with all_or_none() as tasks:
            tasks.create_task(fail())
            if in_block:
                await asyncio.Future()

    async def main() -> None:
        with pytest.raises(Unavailable):
            await work()
        assert not asyncio.current_task().cancelling()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Future()

    asyncio.run(main())


def test_code_in_a_callers_task_has_no_other_task_group() -> None:
    found = [
        name for name, path in modules().items() if b"TaskGroup()" in (ROOT / path).read_bytes()
    ]
    own_tasks = ("nokv.server.worker.main", "nokv.testing", "nokv_campaign")
    assert [name for name in found if not name.startswith(own_tasks)] == ["nokv.concurrency.tasks"]


def test_a_cancelled_waiter_leaves_the_error_to_the_others(caplog) -> None:
    async def main() -> None:
        work = asyncio.get_running_loop().create_future()
        impatient, patient = shielded(work), shielded(work)
        impatient.cancel()
        await asyncio.sleep(0)
        work.set_exception(KeyError())
        with pytest.raises(KeyError):
            await patient

    asyncio.run(main())
    assert not caplog.records
