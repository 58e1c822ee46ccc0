"""A merge or accept that was applied succeeds, even if its temporary snapshots must expire."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tests.unit.client.loopback import client

from nokv.client.cluster.core import Core
from nokv.errors import NokvError, NoSpace, OutcomeUnknown


@pytest.mark.parametrize("error", [NoSpace, OutcomeUnknown])
@pytest.mark.parametrize("method", ["merge", "accept"])
def test_commands_fail_after_the_change(
    method: str, error: type[NokvError], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with client() as (_, fs):
            await fs.mkdir("/.nokv", 0o1777)
            await fs.mkdir("/home")
            run = await fs.runs.start("/home")
            await fs.create(f"{run.copy}/new")
            propose, refused = Core.propose, []

            async def until_applied(core: Core, op: Any, *more: Any, **options: Any) -> Any:
                if await fs.exists("/home/new"):
                    refused.append(op)
                    raise error("the cluster takes no further command")
                return await propose(core, op, *more, **options)

            monkeypatch.setattr(Core, "propose", until_applied)
            await getattr(fs.runs, method)(run.name)
            assert refused

    asyncio.run(main())
