"""Lines that clients append to one file, through the client and on mounts."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from typing import Final

from nokv_campaign.record import Client
from nokv_campaign.workloads.files import call
from nokv_campaign.workloads.workload import Step, Workload

PATH: Final = "appends/log"
SIZES: Final = {30: 70, 3_000: 25, 70_000: 5}
"""Bytes of a line, and how often it is that long, in percent."""
THERE: Final = "there"


class Appends(Workload):
    """Every line that was appended is in the file once and whole."""

    top = "/appends"

    mounts = 2

    def __init__(self) -> None:
        self._fd: int | None = None
        """A file on the mount that stays open for more lines."""
        self._last: dict[str, str] = {}
        """client -> the last line that it has appended."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(self.top), exist_ok=True)
        await client.fs.create(client.path(f"/{PATH}"))

    async def step(self, client: Client) -> None:
        size = client.rng.choices(list(SIZES), list(SIZES.values()))[0]
        chance = client.rng.random()
        if chance < 0.1 and client.name in self._last:
            await self._read(client, self._last[client.name])
        else:
            await self._append(client, size, close=chance < 0.5)

    def last_steps(self, client: Client) -> list[Step]:
        appends = [partial(self._append, client, max(SIZES), close=one) for one in (True, False)]
        return [*appends, appends[0], lambda: self._read(client, self._last[client.name])]

    async def finish(self, client: Client) -> None:
        work = client.fs.read_bytes(client.path(f"/{PATH}"))
        data = await client.do("read", None, work, key="the file", shown=lambda _: None)
        if data is None:
            return
        found = count(data)
        for name in dict.fromkeys([*client.recorder.written(), *found]):
            client.note("read", found.get(name), key=name)

    async def _append(self, client: Client, size: int, *, close: bool) -> None:
        name = client.new_value()
        with client.attempt("open"):
            if client.mount is None:
                work = client.fs.append(client.path(f"/{PATH}"), line(name, size))
                done = await client.do("write", THERE, work, key=name) is not None
            else:
                done = await self._append_in_mount(client, name, size, close=close)
            if done:
                self._last[client.name] = name

    async def _append_in_mount(self, client: Client, name: str, size: int, *, close: bool) -> bool:
        """Append a line. It must be stored when fsync(2) or close(2) returns."""
        assert client.mount is not None
        path, body = client.mount / PATH, line(name, size)
        fd = self._fd
        if fd is None:
            fd = await call(lambda: os.open(path, os.O_WRONLY | os.O_APPEND))
        self._fd = None

        def append() -> list[int]:
            """Return the descriptor if it stays open."""
            try:
                written = os.write(fd, body)
                assert written == len(body), "a short write tears the line"
                if not close:
                    os.fsync(fd)
                    return [fd]
            except OSError:
                with suppress(OSError):
                    os.close(fd)
                raise
            os.close(fd)
            return []

        kept = await client.do("write", THERE, call(append), key=name, shown=lambda _: THERE)
        self._fd = kept[0] if kept else None
        return kept is not None

    async def _read(self, client: Client, last: str) -> None:
        async def read() -> str | None:
            if client.mount is None:
                data = await client.fs.read_bytes(client.path(f"/{PATH}"))
            else:
                data = await call((client.mount / PATH).read_bytes)
                # The file may have grown since the program asked for its size.
                data = data[: data.rfind(b"\n") + 1]
            found = count(data)
            wrong = [f"{name} {value}" for name, value in found.items() if value != THERE]
            return wrong[0] if wrong else found.get(last)

        await client.do("read", None, read(), key=last, shown=lambda found: found)


def line(name: str, size: int) -> bytes:
    """Return a line that no part of another line equals."""
    word = f"{name} {size} ".encode()
    return (word * (size // len(word) + 1))[: size - 1] + b"\n"


def count(data: bytes) -> dict[str, str]:
    """Return for each line in a file whether it is there once and whole."""
    found: dict[str, str] = {}
    for one in data.splitlines(keepends=True):
        name, size, *_ = [*one.decode(errors="replace").split(" ", 2), "", ""]
        whole = size.isdigit() and one == line(name, int(size))
        if not whole:
            found[name] = "torn"
        else:
            found[name] = "twice" if name in found else THERE
    return found
