"""A volume on this node: keeps its mount running, and bound to its pods."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

from nokv.errors import NoAttribute, NotPermitted
from nokv.settings.variables import KEYS_ENV, read_variables
from nokv_csi import bind_mounts, volume_ids
from nokv_csi.errors import Code, Refusal, refusing
from nokv_csi.mount_process import Child
from nokv_csi.mounter_protocol import Mount

START_S: Final = 100.0
"""The deadline of one attempt to mount."""
POLL_S: Final = 2.0
"""How often the metrics of a mount are read."""
REPORT_S: Final = 10.0
"""How long it may take to ask the cluster whether a crash has lost changes."""
RETRY_S_MAX: Final = 10.0
"""The longest pause between attempts. A mount that lasted so long is replaced at once."""

INCOMPLETE: Final = "user.nokv.incomplete"
"""An attribute of a volume's root: when the driver last found it incomplete."""
FAILED: Final = "nokv_mount_write_back_failed"
"""A metric: the mount answers every call with EIO."""
CRASHES: Final = "nokv_mount_restarts_total"
"""A metric: how often the mount has replaced its serving process."""

_LOG: Final = logging.getLogger("nokv.csi")


class Settings(NamedTuple):
    """The settings that all mounts of a node share."""

    connect: volume_ids.Connect
    arguments: tuple[str, ...]
    """For `nokv`: they include the word `mount`."""
    cache: tuple[str, ...]
    """Further ones for volumes that ask for the disk cache; empty if the node has none."""
    variables: Path | None
    """A folder with a file for each variable, such as the bucket's keys."""

    def environment(self) -> dict[str, str]:
        """Return that of a new mount. The files change while the mounter runs."""
        if self.variables is None:
            return dict(os.environ)
        return os.environ | {KEYS_ENV: str(self.variables)} | read_variables(self.variables)


class Record(Struct):
    """The record of a volume for the next mounter."""

    mount: Mount
    targets: list[str] = []
    """Where it was published. Only those that are still mounted count."""
    incomplete_s: int = 0
    """When this node last found it incomplete, in seconds since the epoch; 0: never."""
    has_gap: bool = False
    """Whether the targets still show a mount that has lost changes."""
    last_loss: str = ""
    """The value of `INCOMPLETE` when its last mount started."""


class Staged:
    """Mounts a volume on demand, and after `keep` whenever its mount has ended."""

    def __init__(self, record: Record, settings: Settings, save: Callable[[], None]) -> None:
        self.record: Final = record
        self._mount: Final = record.mount
        self._settings = settings
        self._save = save
        self._starting: asyncio.Task[None] | None = None
        self._keeping: asyncio.Task[None] | None = None
        self.child: Child | None = None
        self.outage = "the mount has not started yet"
        """Why there is no working mount; empty if there is one."""
        self.page = ""
        """The last metrics of its mount; empty if that does not answer."""
        self.starts = 0

    @property
    def is_kept(self) -> bool:
        """Whether it is mounted again after a failure."""
        return self._keeping is not None

    async def ensure(self) -> str:
        """Mount the volume unless its mount works, and return the device of that."""
        child = self.child
        is_up = (
            child and child.is_running and bind_mounts.has_device(self._mount.staging, child.device)
        )
        if self.outage or not is_up:
            if self._starting is None or self._starting.done():
                self.outage = self.outage or "the mount has ended"
                self._starting = asyncio.create_task(self._start())
            starting = self._starting
            await asyncio.wait([starting])
            if not starting.cancelled():
                starting.result()
        if self.outage or self.child is None:
            raise Refusal(Code.ABORTED, self.outage)
        return self.child.device

    def keep(self) -> None:
        """From now on, replace the mount whenever it ends."""
        self._keeping = self._keeping or asyncio.create_task(self._keep())

    async def stop(self) -> None:
        """End the mount, after it has stored everything. Targets that remain answer ENOTCONN."""
        tasks = [task for task in (self._keeping, self._starting) if task is not None]
        self._keeping = self._starting = None
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.outage = "the mount is ending"
        await self._end_child()

    async def _end_child(self) -> None:
        if self.child is not None:
            await self.child.stop()
        self.child, self.page = None, ""
        bind_mounts.detach(self._mount.staging)

    async def _keep(self) -> None:
        pause_s = 0.0
        while True:
            try:
                with refusing():
                    await self.ensure()
                began = time.monotonic()
                await self._watch()
                if time.monotonic() - began > RETRY_S_MAX:
                    pause_s = 0.0
            except Refusal as error:
                self.outage = str(error)
            _LOG.error("%s: %s; mounting it again", self._mount.volume, self.outage)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s or 0.5, RETRY_S_MAX)

    async def _watch(self) -> None:
        """Return when the mount has ended or is of no use, and `outage` has the reason."""
        crashes = 0
        while not self.outage:
            child = self.child
            assert child is not None
            self.page = await child.metrics()
            if _sample(self.page, FAILED) and child is self.child:
                self.outage = "write-back has lost changes"
                return
            if self._mount.source.write_back and _sample(self.page, CRASHES) not in {0, crashes}:
                with suppress(OSError, Refusal):  # the next round tries again
                    await asyncio.wait_for(self._report_loss(has_gap=False), REPORT_S)
                    crashes = _sample(self.page, CRASHES)
            await child.wait(POLL_S)
            if not child.is_running and child is self.child:
                self.outage = self.outage or child.last_words

    async def _start(self) -> None:
        await self._end_child()
        try:
            with refusing():
                async with asyncio.timeout(START_S):
                    await self._launch()
        except Refusal as error:
            self.outage = str(error)
            await self._end_child()
            raise
        self.outage = ""
        self.starts += 1
        _LOG.info("%s: mounted at %s", self._mount.volume, self._mount.staging)

    async def _launch(self) -> None:
        mount, settings = self._mount, self._settings
        async with settings.connect() as fs:
            source = await volume_ids.locate(fs, mount.volume, mount.source)
        arguments = [*settings.arguments, *mount.arguments, f"--subdir={source.path}"]
        if source.cache and not settings.cache:
            _LOG.warning("%s asks for the disk cache, but --cache-dir is not set", mount.volume)
        arguments += settings.cache if source.cache and settings.cache else ["--cache-dir="]
        arguments += [f"--snapshot={source.snapshot}"] if source.snapshot else []
        arguments += ["--write-back"] if source.write_back else []
        bind_mounts.make_directory(mount.staging)
        child = self.child = Child(mount.volume, mount.staging)
        try:
            await child.start(arguments, settings.environment())
        except Refusal:
            if not (source.write_back and await self._report_loss(has_gap=True)):
                raise
            child = self.child = Child(mount.volume, mount.staging)
            await child.start([*arguments, "--force"], settings.environment())
        if source.write_back:
            await self._compare_losses(source.path)
        for target in self.record.targets:
            self._cover(target, child.device)
        if self.record.has_gap:
            self.record.has_gap = False
            self._save()

    async def _report_loss(self, *, has_gap: bool) -> bool:
        """Return whether the workspace is incomplete. Record that before the mark is cleared.

        `has_gap`: the mount has ended, so it cannot report the loss to its programs.
        """
        async with self._settings.connect() as fs:
            path = (await volume_ids.locate(fs, self._mount.volume, self._mount.source)).path
            if not await fs.workspaces.is_incomplete(path):
                return False
            self.record.incomplete_s, self.record.has_gap = int(time.time()), has_gap
            _LOG.error("%s: %s", self._mount.volume, self.loss)
            self._save()
            with suppress(NotPermitted):  # chattr +i
                await fs.setxattr(path, INCOMPLETE, _shown(self.record.incomplete_s).encode())
        return True

    async def _compare_losses(self, path: str) -> None:
        """Notice a loss whose mark another node has cleared since the last mount started here."""
        record, found = self.record, ""
        async with self._settings.connect() as fs:
            with suppress(NoAttribute):
                found = (await fs.getxattr(path, INCOMPLETE)).decode(errors="replace")
        is_new = found not in {"", record.last_loss, _shown(record.incomplete_s)}
        if is_new and any(map(bind_mounts.mount_at, record.targets)):
            record.incomplete_s, record.has_gap = int(time.time()), True
            _LOG.error("%s: %s", self._mount.volume, self.loss)
        record.last_loss = found
        self._save()

    @property
    def loss(self) -> str:
        """Describes changes that write-back may have lost, or is empty."""
        when_s = self.record.incomplete_s
        text = "a mount with write-back has failed, so changes that were not synced may be lost"
        return f"{text}; noticed at {_shown(when_s)}" if when_s else ""

    def _cover(self, target: str, device: str) -> None:
        """Bind the new mount over a dead one, which propagates it to running containers.

        After a loss they must not get it, or their next fsync would confirm the lost changes. So
        the layers that they know are removed first.
        """
        if dead := bind_mounts.mount_at(target):
            try:
                if self.record.has_gap:
                    bind_mounts.detach(target, keep=1)
                self.bind(target, device, read_only=dead.is_read_only)
            except OSError as error:  # the pod was removed just now
                _LOG.warning("%s: %s", self._mount.volume, error)

    def bind(self, target: str, device: str, *, read_only: bool) -> None:
        """Show the mount at a target, unless it is there.

        With write-back, containers get a second layer. The first one hides the node's disk while
        `_cover` replaces the second.
        """
        layers_min = 2 if self._mount.source.write_back else 1
        if not bind_mounts.has_device(target, device):
            bind_mounts.bind(self._mount.staging, device, target, read_only=read_only)
        if bind_mounts.layers(target) < layers_min:
            bind_mounts.bind(self._mount.staging, device, target, read_only=read_only)

    def check_target(self, target: str, *, is_read_only: bool, is_exclusive: bool) -> None:
        """Refuse a pod that conflicts with those that have the volume."""
        others = [one for one in self.record.targets if one != target and bind_mounts.mount_at(one)]
        if is_exclusive and others:
            raise Refusal(
                Code.FAILED_PRECONDITION, f"only one pod may use it, and {others[0]} does"
            )
        found = bind_mounts.mount_at(target)
        if found is not None and found.is_read_only != is_read_only:
            how = "read-only" if found.is_read_only else "writable"
            raise Refusal(Code.ALREADY_EXISTS, f"{target} is already published, and is {how}")


def _sample(page: str, metric: str) -> int:
    found = re.search(rf"(?m)^{metric} ([0-9]+)$", page)
    return int(found[1]) if found else 0


def _shown(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
