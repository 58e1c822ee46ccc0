"""Requests in every order of their steps, and gateways that die after any step.

The outcome must be that of a dictionary that runs the requests one after the other.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
from contextvars import ContextVar
from functools import partial

import pytest
from tests.unit.gateway.calling import S3, in_world

from nokv.gateway.namespace import buckets, changes, copies, directories, uploads
from nokv.types.commands import Exists

RUNNER = ContextVar("runner")
OLD = b"old"
CONDITIONS = {
    "": {},
    "new": {"if-none-match": "*"},
    "same": {"if-match": hashlib.md5(OLD).hexdigest()},
}
CASES = [  # the keys at the beginning, and two requests
    ("", "PUT d/a new", "PUT d/a new"),
    ("d/a", "PUT d/a same", "PUT d/a same"),
    ("d/a", "DELETE d/a same", "PUT d/a"),
    ("d/a", "DELETE d/a", "PUT d/a same"),
    ("d/a", "DELETE d/a", "PUT d/a new"),
    ("d/e/a", "DELETE d/e/a", "PUT d/e/b"),
    ("d/e/a d/b", "DELETE d/e/a", "DELETE d/b"),
    ("d/a", "DELETE d/a", "PUT d/"),
    ("d/a", "DELETE d/a", "PUT d/ new"),
    ("d/a", "DELETE d/a", "PUT d"),
    ("d/ d/a", "DELETE d/a", "DELETE d/"),
    ("d/", "DELETE d/", "PUT d/a"),
    ("", "PUT d", "PUT d/a"),
    ("", "PUT d/ new", "PUT d/a"),
    ("", "POST d/a new", "PUT d/a new"),
    ("d/a", "POST d/a same", "DELETE d/a"),
    ("d/a", "POST d/b", "DELETE d/a"),
]


def apply(keys, method, key, condition, value):
    """The model: change the dictionary, and return the status."""
    if condition and key in keys and (condition == "new" or keys[key] != OLD):
        return 412
    if method == "DELETE":
        keys.pop(key, None)
        return 204
    if any(one.startswith(f"{key}/") or key.startswith(f"{one}/") for one in keys):
        return 400
    if condition == "same" and key not in keys:
        return 404
    keys[key] = value
    return 200


@pytest.fixture(autouse=True)
def _steps(monkeypatch):
    """Stop each `Runner` before its reads and commands."""

    async def gated(call, *arguments):
        if (runner := RUNNER.get(None)) is not None:
            runner.stopped.set()
            await runner.allowed.acquire()
            if runner.is_dead:
                raise asyncio.CancelledError
        return await call(*arguments)

    for module in (buckets, changes, copies, directories, uploads):
        for name in {"ask", "change", "propose_uploads"} & vars(module).keys():
            monkeypatch.setattr(module, name, partial(gated, getattr(module, name)))


class Runner:
    """A request that runs step by step."""

    def __init__(self, request):
        self.stopped, self.allowed, self.is_dead = asyncio.Event(), asyncio.Semaphore(0), False
        before = RUNNER.set(self)
        self.task = asyncio.create_task(request)
        RUNNER.reset(before)
        self.task.add_done_callback(lambda _: self.stopped.set())

    async def run(self, steps=1000):
        """Return whether it has ended."""
        await self.stopped.wait()
        while steps and not self.task.done():
            steps -= 1
            self.stopped.clear()
            self.allowed.release()
            await self.stopped.wait()
        return self.task.done()


async def explore(s3, fs, case):
    """Try all orders in which each request is interrupted at most once."""
    start = {key: b"" if key[-1] == "/" else OLD for key in case[0].split()}
    words = [[*text.split(), ""][:3] for text in case[1:]]
    requests = [(*one, b"" if one[1][-1] == "/" else b"%d" % n) for n, one in enumerate(words)]
    allowed = []
    for order in (requests, requests[::-1]):
        keys = dict(start)
        allowed.append(({one: apply(keys, *one) for one in order}, keys))

    async def begin(method, key, condition, value):
        query = {}
        if method == "POST":
            query["uploadId"], value = await s3.begin(f"/b/{key}", value)
        return Runner(s3(method, f"/b/{key}", value, CONDITIONS[condition], **query))

    async def attempt(order, *steps):
        if await fs.exists("/b/d"):
            await (fs.remove_tree if await fs.is_dir("/b/d") else fs.unlink)("/b/d")
        for key, value in start.items():
            await s3("PUT", f"/b/{key}", value)
        runners = {one: await begin(*one) for one in order}
        ended = [await one.run(n) for one, n in zip(runners.values(), steps, strict=True)]
        for one in runners.values():
            await one.run()
        statuses = {one: runner.task.result().status for one, runner in runners.items()}
        keys = {key: (await s3("GET", f"/b/{key}")).body for key in await s3.keys_of()}
        assert (statuses, keys) in allowed, (order, steps)
        return ended

    for order in (requests, requests[::-1]):
        for first in itertools.count(1):
            for second in itertools.count(1):
                if any(ended := await attempt(order, first, second)):
                    break
            if ended[0]:
                break


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("case", CASES, ids=", ".join)
@in_world
async def test_two_requests_act_like_one_after_the_other(s3, fs, case):
    await explore(s3, fs, case)


@pytest.mark.planted("gateway", "name")
@pytest.mark.parametrize("name", ["conditions_are_only_read"])
@in_world
async def test_the_search_finds_missing_predicates(s3, fs, monkeypatch, name):
    del name
    for predicate in ("VersionIs", "GenerationIs"):
        monkeypatch.setattr(changes, predicate, lambda at, _: Exists(at))
    with pytest.raises(AssertionError):
        await explore(s3, fs, CASES[1])


@pytest.mark.parametrize("dies", [True, False])
@in_world
async def test_another_gateway_can_repeat_a_complete_after_any_step(s3, dies):
    other = S3(s3.running, s3.token)
    for steps in itertools.count():
        upload, body = await s3.begin(path := f"/b/{steps}/a", b"part")
        first = Runner(s3("POST", path, body, CONDITIONS["new"], uploadId=upload))
        has_ended, first.is_dead = await first.run(steps), dies
        assert await other.keys_of(prefix=f"{steps}/") == [f"{steps}/a"] * has_ended
        assert (await other("POST", path, body, CONDITIONS["new"], uploadId=upload)).code == 200
        await first.run()
        assert dies or first.task.result().code == 200
        assert (await other("GET", path)).body == b"part"
        assert not (await other("GET", "/b", uploads="")).texts("Upload")
        if has_ended:
            break
    await other.gateway.clients.close()


@in_world
async def test_either_the_abort_or_the_complete_wins(s3):
    for steps in itertools.count():
        upload, body = await s3.begin("/b/a", b"part")
        complete = Runner(s3("POST", "/b/a", body, uploadId=upload))
        has_ended = await complete.run(steps)
        abort = await s3("DELETE", "/b/a", uploadId=upload)
        await complete.run()
        found = complete.task.result().code, abort.code, await s3.keys_of()
        assert found == ((200, "NoSuchUpload", ["a"]) if has_ended else ("NoSuchUpload", 204, []))
        if has_ended:
            break


@in_world
async def test_a_dead_gateway_leaves_a_key_or_no_directories(s3, fs):
    for steps in itertools.count():
        await s3("PUT", "/b/d/e/a")
        first = Runner(s3("DELETE", "/b/d/e/a"))
        has_ended, first.is_dead = await first.run(steps), True
        await first.run()
        assert await s3.keys_of() == ["d/e/a"] or not await fs.listdir("/b")
        if has_ended:
            break
