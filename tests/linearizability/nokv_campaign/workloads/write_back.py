"""One workspace that two write-back mounts and a client without a mount change."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from nokv.errors import AlreadyExists, NokvError, ObjectStoreError, OutcomeUnknown, SessionExpired
from nokv.host.mounts import STATS_XATTR
from nokv_campaign import histories
from nokv_campaign.record import Client, Recorder
from nokv_campaign.workloads import losses
from nokv_campaign.workloads.files import call
from nokv_campaign.workloads.losses import DAMAGED, MARK, REFUSED, SDK, SYNC
from nokv_campaign.workloads.workload import Finding, Step, Workload

TOP: Final = "/write-back"
WORKSPACE: Final = f"{TOP}/workspace"
FILES: Final = "files"
CLAIMS: Final = "claims"
SIZES: Final = {50: 60, 20_000: 38, 1_000_000: 2}
"""Inline, packed and large files, and their weights."""

TURN_S: Final = 12.0
"""The mounts take turns, because a mount writes synchronously for 5 s after each recall."""
INTRUDE_S: Final = 30.0
"""The mean time between two changes by a client on the other mount."""
STEP_S: Final = 0.03
CLAIM_S: Final = 0.2
"""For so long, all clients try to create the same name."""
SYNCING: Final = 0.02
WAIT_S: Final = 600.0
"""A change waits for the session of a dead holder, and each election extends that session."""
BATCHES: Final = "batches of mount "


class WriteBack(Workload):
    """A write-back mount loses only its last changes, none that was synced, and never silently."""

    top = TOP

    mounts = 2

    mount_options = ("--write-back", "--force")

    mounted = WORKSPACE

    loses_batches = True

    async def before_mount(self, client: Client) -> None:
        """Record the mark, because `--force` clears it."""
        fs = client.fs
        if not await fs.exists(client.path(WORKSPACE)):
            await fs.mkdir(client.path(TOP), exist_ok=True)
            await fs.workspaces.create(client.path(WORKSPACE))
            for name in (FILES, CLAIMS):
                await fs.mkdir(client.path(f"{WORKSPACE}/{name}"))
        await client.do("read", None, _is_incomplete(client), key=MARK, shown=int)

    def after_mount(self, recorder: Recorder, log: str) -> None:
        """Record a mark that the other mount has caused while this one was starting."""
        if "was incomplete" in log:
            process = recorder.new_process()
            for kind in ("invoke", "ok"):
                recorder.add(process, kind, "read", 1, key=MARK, note=True)

    async def begin(self, client: Client) -> None:
        """Do nothing: the mounts needed the workspace already."""

    async def step(self, client: Client) -> None:
        await asyncio.sleep(STEP_S)
        mean_s = INTRUDE_S if client.mount else TURN_S
        intrudes, kind = client.rng.random() < STEP_S / mean_s, client.rng.random()
        (size,) = client.rng.choices(list(SIZES), list(SIZES.values()))
        now_s = client.recorder.now_s()
        claim = f"{CLAIMS}/{int(now_s / CLAIM_S)}"
        if client.mount is None:
            if intrudes:
                await _through_sdk(client, claim, size)
                await _through_sdk(client, f"{FILES}/{client.new_value()}", size)
        elif intrudes:
            await _through_mount(client, client.mount, claim, size)
        elif client.mount.parent.name == f"mount-{int(now_s / TURN_S) % self.mounts + 1}":
            path = SYNC if kind < SYNCING else claim if kind < 0.4 else ""
            await _through_mount(
                client, client.mount, path or f"{FILES}/{client.new_value()}", size
            )

    def last_steps(self, client: Client) -> list[Step]:
        async def change(size: int) -> None:
            paths = [f"{folder}/{client.new_value()}" for folder in (CLAIMS, FILES)]
            if client.mount is None:
                await _through_sdk(client, paths[-1], size)
                return
            for path in (*paths, SYNC):
                await _through_mount(client, client.mount, path, size)

        return [partial(change, size) for size in SIZES]

    async def finish(self, client: Client) -> None:
        async def read(path: str) -> str:
            data = await client.fs.read_bytes(client.path(f"{WORKSPACE}/{path}"))
            value = data.partition(b"\n")[0].decode(errors="replace")
            size = value.rpartition(" ")[2]
            return value if size.isdigit() and data == _body(value) else DAMAGED

        await self.before_mount(client)
        for folder in (FILES, CLAIMS):
            for name in await client.fs.listdir(client.path(f"{WORKSPACE}/{folder}")):
                if not name.endswith(".new"):
                    path = f"{folder}/{name}"
                    await client.do("read", None, read(path), key=path, shown=str)
        client.note("write", "all is read", key=losses.END)

    @classmethod
    def check(cls, history: Path) -> list[Finding]:
        return losses.check(histories.read(history, "kv").parts)

    @classmethod
    def is_void(cls, history: Path) -> bool:
        with history.open(encoding="utf-8") as lines:
            return not any(json.loads(line)["value"] for line in lines if BATCHES in line)


async def _is_incomplete(client: Client) -> bool:
    """Return the mark after a change, which waits until a holder has stored all or is revoked."""
    patient = client.fs.within(WAIT_S)
    await patient.utime(client.path(WORKSPACE))
    return await patient.workspaces.is_incomplete(client.path(WORKSPACE))


def _body(value: str) -> bytes:
    line = f"{value}\n".encode()
    return line * (1 + int(value.rpartition(" ")[2]) // len(line))


async def _through_sdk(client: Client, path: str, size: int) -> None:
    value, fs = f"{SDK} {client.new_value()} {size}", client.fs.within(WAIT_S)
    refusals: list[str] = []

    async def write() -> None:
        try:
            await fs.write_bytes(client.path(f"{WORKSPACE}/{path}"), _body(value), if_absent=True)
        except AlreadyExists, ObjectStoreError, OutcomeUnknown, SessionExpired:
            raise  # Other faults explain these.
        except NokvError as error:
            refusals.append(f"{type(error).__name__}: {error}")
            raise

    await client.do("write", value, write(), key=path, missed=AlreadyExists)
    if refusals and not client.workspace:  # The faults of a user's cluster are unknown.
        client.note("write", refusals[0], key=REFUSED)


async def _through_mount(client: Client, mount: Path, path: str, size: int) -> None:
    """Make one change. The descriptor ties all its calls to one life of the mount."""

    def do(value: str, work: Callable[[], bool]) -> Awaitable[object]:
        return client.do("write", value, call(work), key=path, shown=lambda won: won and value)

    with client.attempt("open"):
        top = await call(lambda: os.open(mount, os.O_PATH))
        try:
            stats = json.loads(await call(lambda: os.getxattr(f"/proc/self/fd/{top}", STATS_XATTR)))
            life = f"{mount.parent.name}@{stats['started_s']:.3f}"
            value = f"{life} {client.new_value()} {size}"
            if path == SYNC:
                client.note("write", stats["write_back"]["batches"], key=f"{BATCHES}{life}")
                await do(value, lambda: _sync(top))
            elif path.startswith(CLAIMS):
                await do(value, lambda: _create(top, path, value))
            else:
                await do(value, lambda: _replace(top, path, value))
        finally:
            os.close(top)


def _sync(top: int) -> bool:
    fd = os.open(FILES, os.O_RDONLY, dir_fd=top)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
    return True


def _create(top: int, path: str, value: str) -> bool:
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644, dir_fd=top)
    except FileExistsError:
        return False
    with open(fd, "wb") as file:
        file.write(_body(value))
    return True


def _replace(top: int, path: str, value: str) -> bool:
    assert _create(top, f"{path}.new", value)
    os.rename(f"{path}.new", path, src_dir_fd=top, dst_dir_fd=top)
    return True
