"""Small objects that clients read, write and replace through two S3 gateways and the SDK."""

from __future__ import annotations

import asyncio
import json
import random
import re
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from nokv.errors import Internal, PredicateFailed
from nokv.testing.gateway import LocalGateway
from nokv.testing.s3server import REGION
from nokv_campaign.record import Client, DoorError, DoorOutcomeUnknown
from nokv_campaign.workloads.workload import Outage, Step, Workload

TOP: Final = "/gateways"
KEYS: Final = ("a", "b", "deep/er/c", "deep/d")
SHARED: Final = KEYS[:2]
"""The SDK writes these too. The others come and go with their directories."""
ABSENT: Final = "absent"
USER: Final = 2000
GATEWAYS: Final = 2
SIZES: Final = (0, 0, 20_000)
KILL_S: Final = 10.0
"""One of the gateways is killed and started again this often."""
DOWN_S: Final = 0.1
KILLS: Final = "kills"


class Gateways(Workload):
    """Conditional writes through two S3 gateways are linearizable with each other and the SDK."""

    top = TOP
    needs_cluster = True
    needs_secret = True
    expected = frozenset({"SlowDown"})  # Others keep changing the key.

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str], tuple[str, str]] = {}
        """(client, key) -> the ETag and value that the client saw last."""
        self._doors: list[dict[str, str]] = []
        """The variables of each gateway's clients."""
        self._running, self._ending = ExitStack(), asyncio.Event()
        self._killing: asyncio.Task[None]

    async def begin(self, client: Client) -> None:
        fs, bucket, enter = client.fs, f"{TOP}/bucket", self._running.enter_context
        await fs.mkdir(TOP, exist_ok=True)
        await fs.workspaces.create(bucket)
        await fs.chown(bucket, USER, USER)
        token = await fs.tokens.create("gateways", write=bucket, user=USER, expires_s=None)
        folder = Path(enter(tempfile.TemporaryDirectory()))
        both = [LocalGateway(client.cluster, folder, "--root", TOP) for _ in range(GATEWAYS)]
        for one in both:
            await asyncio.to_thread(one.start)
            self._running.callback(one.kill)
        self._doors = [one.environment(token.secret) for one in both]
        await fs.write_text(f"{TOP}/doors", json.dumps(self._doors))
        killing = self._kill(client.another_process(), both, random.Random(client.rng.random()))
        self._killing = asyncio.create_task(killing)
        for key in KEYS:
            client.note("write", ABSENT, key=key)

    async def _kill(self, client: Client, gateways: list[LocalGateway], rng: random.Random) -> None:
        while not self._ending.is_set():
            try:
                await asyncio.wait_for(self._ending.wait(), KILL_S)
            except TimeoutError:
                one, begun_s = rng.choice(gateways), client.recorder.now_s()
                one.kill()
                await asyncio.to_thread(one.start)
                outage = Outage(_name(one.endpoint), begun_s, client.recorder.now_s())
                client.note("write", outage, key=KILLS)

    async def step(self, client: Client) -> None:
        if not self._doors:
            await self._find_doors(client)
            return
        rng = client.rng
        key, door = rng.choice(KEYS), rng.randrange(GATEWAYS)
        kind = rng.choice(["read", "read", "read", "cas", "cas", "cas", "write", "other"])
        await self._ask(client, door, kind, key, rng.choice(SIZES))

    def last_steps(self, client: Client) -> list[Step]:
        asks = [
            partial(self._ask, client, door, kind, key, max(SIZES))
            for door in range(GATEWAYS)
            for key in (KEYS[0], KEYS[-1])
            for kind in ("write", "read", "cas", "other")
        ]
        return [partial(self._find_doors, client), *asks]

    async def _find_doors(self, client: Client) -> None:
        with client.attempt("read doors"):
            self._doors = json.loads(await client.fs.read_text(f"{TOP}/doors"))

    async def _ask(self, client: Client, number: int, kind: str, key: str, size: int) -> None:
        door, value = self._doors[number], client.new_value()
        data = value.encode().ljust(size)
        etag, old = self._seen.get((client.name, key), ("", ABSENT))
        if kind == "read":
            await self._read(client, door, key)
        elif kind == "write":
            await client.do("write", value, _send(client, door, "PUT", key, data), key=key)
        elif kind == "cas":
            condition = {"If-Match": etag} if etag else {"If-None-Match": "*"}
            put = _send(client, door, "PUT", key, data, condition)
            if made := await client.do("cas", [old, value], put, key=key, missed=PredicateFailed):
                self._seen[client.name, key] = made[0], value
        elif key in SHARED:
            write = client.fs.write_bytes(f"{TOP}/bucket/{key}", data)
            await client.do("write", value, write, key=key)
        else:
            await client.do("write", ABSENT, _send(client, door, "DELETE", key), key=key)

    async def finish(self, client: Client) -> None:
        with self._running:
            self._ending.set()
            await self._killing
            for door in self._doors:
                for key in KEYS:
                    await self._read(client, door, key)

    async def _read(self, client: Client, door: dict[str, str], key: str) -> None:
        get = _send(client, door, "GET", key)
        if seen := await client.do("read", None, get, key=key, shown=lambda found: found[1]):
            self._seen[client.name, key] = seen

    @classmethod
    def outages(cls, history: Path) -> list[Outage]:
        with history.open(encoding="utf-8") as lines:
            records = (json.loads(line) for line in lines if KILLS in line)
            return [Outage(*one["value"]) for one in records if one["key"] == KILLS]

    @classmethod
    def is_void(cls, history: Path) -> bool:
        with history.open(encoding="utf-8") as lines:
            done = (one for one in map(json.loads, lines) if one["type"] == "ok")
            return {bool(one["value"]) for one in done if one["f"] == "cas"} != {True, False}


def _name(endpoint: str) -> str:
    return f"the gateway {endpoint}"


async def _send(
    client: Client,
    door: dict[str, str],
    method: str,
    key: str,
    data: bytes = b"",
    condition: dict[str, str] | None = None,
) -> tuple[str, str]:
    """Send a request once, and return the ETag and the body of its answer."""
    import aiohttp
    from botocore.auth import S3SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    request = AWSRequest(method, f"{door['AWS_ENDPOINT_URL']}/bucket/{key}", condition, data)
    keys = Credentials(door["AWS_ACCESS_KEY_ID"], door["AWS_SECRET_ACCESS_KEY"])
    S3SigV4Auth(keys, "s3", REGION).add_auth(request)
    name = _name(door["AWS_ENDPOINT_URL"])
    try:
        async with (
            asyncio.timeout(client.fs.core.config.deadline_s),
            aiohttp.ClientSession() as http,
        ):
            http._retry_connection = False
            answer = await http.request(
                method, request.url, headers=dict(request.headers), data=data
            )
            status, text = answer.status, (await answer.read()).decode()
    except aiohttp.ClientConnectorError:
        await asyncio.sleep(DOWN_S)
        raise DoorError(name, "refused", "the gateway is down") from None
    except TimeoutError:
        raise DoorOutcomeUnknown(name, "DeadlineExceeded", "no answer in time") from None
    except (aiohttp.ClientError, OSError) as error:
        raise DoorOutcomeUnknown(name, type(error).__name__, repr(error)) from None
    if status >= 500:
        code = re.search(r"<Code>(\w+)", text)
        raise DoorOutcomeUnknown(name, code[1] if code else f"status {status}", text)
    if status in (404, 412) and condition:
        raise PredicateFailed(text)
    if status >= 400 and "NoSuchKey" not in text:
        raise Internal(text)
    return ("", ABSENT) if status == 404 else (answer.headers.get("etag", ""), text.rstrip())
