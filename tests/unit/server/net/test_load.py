"""The order of handshakes and of work, when more arrives than a node can do at once."""

import asyncio
from functools import partial

from nokv.server.net import handshake_queue
from nokv.server.net.descriptors import Limits
from nokv.server.net.handshake_queue import HandshakeQueue
from nokv.server.net.turns import TURN_S, Turns


async def shake_hands(queue, host, begun):
    async with queue.turn(host, lambda: False):
        begun.append(host)
        await (asyncio.Event().wait() if host == "stranger" else asyncio.sleep(0))


def test_a_burst_of_handshakes_waits_and_all_succeed(monkeypatch):
    monkeypatch.setattr(handshake_queue, "STALLED_S", 3600)

    async def main():
        queue, begun = HandshakeQueue(Limits(1, 200, 4, 1)), []
        await asyncio.gather(*(shake_hands(queue, host, begun) for host in "a" * 100 + "b" * 100))
        assert "".join(begun) == "ab" * 100

    asyncio.run(main())


def test_connections_that_have_left_delay_no_handshake():
    async def main():
        queue = HandshakeQueue(Limits(1, 200, 4, 1))

        async def wait(has_left):
            async with queue.turn("a", lambda: has_left) as is_wanted:
                return is_wanted

        tasks = [asyncio.create_task(wait(number < 100)) for number in range(101)]
        await tasks[0]
        assert [one.result() for one in tasks] == [False] * 100 + [True]

    asyncio.run(main())


def test_a_stranger_that_fills_queue_and_places_keeps_nobody_out(monkeypatch):
    monkeypatch.setattr(handshake_queue, "STALLED_S", 0.2)

    async def main():
        queue, begun = HandshakeQueue(Limits(1, 50, 4, 1)), []

        def flood():
            return [asyncio.create_task(shake_hands(queue, "stranger", begun)) for _ in range(100)]

        strangers = flood()
        await asyncio.wait(strangers[50:])
        honest = asyncio.create_task(shake_hands(queue, "honest", begun))
        strangers += flood()
        await honest
        assert 4 <= begun.index("honest") < 20
        assert sum(not one.done() for one in strangers) <= 50 + 4

    asyncio.run(main())


def test_the_event_loop_runs_between_turns_and_work_keeps_its_order():
    async def main():
        done, may_run = [], [True]
        turns = Turns(lambda: len(done) * TURN_S * 0.6, lambda: may_run[0])
        for number in range(7):
            turns.add(number, partial(done.append, number))
        turns.forget(2)
        assert done == [0, 1]
        await asyncio.sleep(0)
        assert done == [0, 1, 3, 4]
        may_run[0] = False
        await asyncio.sleep(0)
        assert len(done) == 4
        may_run[0] = True
        turns.resume()
        assert done == [0, 1, 3, 4, 5, 6]

    asyncio.run(main())
