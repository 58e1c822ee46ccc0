"""Random merges with `chown` agree with the oracle, for which all files have one owner."""

from __future__ import annotations

from functools import partial

import hypothesis
import pytest
from hypothesis.stateful import run_state_machine_as_test
from tests.merging.edits import VIEWS, Edit
from tests.merging.machine import ORIGIN, Merging
from tests.merging.trees import Tree

OWNER = 1000
LEFT_OUT = {*VIEWS, "chown", "chmod", "republish"}


class Chowning(Merging):
    async def _start(self) -> None:
        await super()._start()
        await self.fs.chown(ORIGIN, OWNER, OWNER)
        exact = self.copy

        async def copy(top: str) -> Tree:
            return {
                path: one._replace(attributes=tuple((dict(one.attributes) | {"uid": 0}).items()))
                for path, one in (await exact(top)).items()
            }

        self.copy = copy

    async def _edit(self, top: str, some: list[Edit]) -> None:
        await super()._edit(top, [one for one in some if one.kind not in LEFT_OUT])

    async def _merge(self, clone, source, target, how, choice) -> None:
        await super()._merge(clone, source, target, how._replace(race=None), choice)

    async def _undo(self, done, how) -> None:
        await super()._undo(done, how._replace(race=None))

    async def _call(self, source: str, target: str, **options):
        before = {one.inode for one in (await self.copy(target)).values()}
        result = await self.merger.merge(source, target, chown=target == ORIGIN, **options)
        for row in result.changes if result.id else ():
            if row.after is not None:
                now = await self.fs.lstat(f"{target}/{row.path}")
                assert (now.uid, now.gid) == (row.after.uid, row.after.gid)
                if target == ORIGIN:
                    assert now.uid == OWNER or now.inode in before
                elif row.before is not None and row.before.inode == now.inode:
                    assert now.uid == row.before.uid
        return result


@pytest.mark.long
@pytest.mark.seeds(3)
def test_chown_causes_no_conflict(seed: int) -> None:
    how = hypothesis.settings(max_examples=40, stateful_step_count=8)
    run_state_machine_as_test(hypothesis.seed(seed)(partial(Chowning)), settings=how)
