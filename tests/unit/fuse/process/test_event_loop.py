"""A pause of the mount's process does not count towards its deadlines."""

from __future__ import annotations

import asyncio
import time

import pytest

from nokv_fuse.process import event_loop


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch) -> None:
    monkeypatch.setattr(event_loop, "TICK_S", 0.01)
    monkeypatch.setattr(event_loop, "PAUSE_S", 0.1)
    monkeypatch.setattr(event_loop, "SHORT_S", 0.1)


def test_a_deadline_outlasts_a_pause() -> None:
    async def main() -> float:
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        async with asyncio.timeout(0.5):
            time.sleep(0.7)  # noqa: ASYNC251 - the pause
            await asyncio.sleep(0.02)
        return loop.time() - begun_s

    assert event_loop.run(main()) < 0.5


def test_a_deadline_still_passes() -> None:
    async def main() -> None:
        async with asyncio.timeout(0.2):
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        event_loop.run(main())
