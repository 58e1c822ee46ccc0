"""The mounter: owns the mounts of a node, so that they outlive the node plugin."""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import signal
import socket
from contextlib import closing, suppress
from http import HTTPStatus
from pathlib import Path
from typing import IO, Final

import msgspec

from nokv.concurrency.unused_memory import free_regularly
from nokv.errors import ConfigError
from nokv.host.mounts import FILESYSTEM, mount_table
from nokv.monitoring.exposition import Exposition, escape
from nokv.monitoring.http import PROMETHEUS, TEXT, Answer, HttpServer
from nokv.wire.address import is_loopback, parse_address
from nokv_csi import bind_mounts
from nokv_csi.errors import Code, Refusal, invalid, refusing
from nokv_csi.mounter_protocol import Examine, Mount, Publish, Reply, Request, Stage, Unstage
from nokv_csi.staged_volume import Record, Settings, Staged

REAP_S: Final = 1.0

_LOG: Final = logging.getLogger("nokv.csi")


class Mounter:
    """The volumes of this node. Only this class writes their records."""

    def __init__(self, records: Path, settings: Settings) -> None:
        self._records = records
        self._settings = settings
        self._volumes: dict[str, Staged] = {}
        self._ending: set[str] = set()
        self._is_closing = False

    def recover(self) -> None:
        """Mount the volumes again whose dead mounts are there. A reboot leaves none of them."""
        try:
            records = msgspec.json.decode(self._records.read_bytes(), type=list[Record])
        except FileNotFoundError:
            records = []
        except msgspec.DecodeError as error:  # a power cut: the file is never synced
            _LOG.warning("ignoring %s: %s", self._records, error)
            records = []
        mounted = _mounted()
        for record in records:
            if mounted & {record.mount.staging, *record.targets}:
                self._add(record).keep()

    def _add(self, record: Record) -> Staged:
        staged = self._volumes[record.mount.volume] = Staged(record, self._settings, self._save)
        return staged

    def _save(self) -> None:
        written = self._records.with_suffix(".new")
        written.write_bytes(msgspec.json.encode([one.record for one in self._volumes.values()]))
        written.replace(self._records)

    # ------------------------------------------------------------ requests

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request. Its work continues if the plugin stops waiting."""
        with closing(writer):
            try:
                with refusing():
                    reply = await self._perform(await _read(reader))
            except Refusal as error:
                reply = Reply(error.code, str(error))
            writer.write(msgspec.json.encode(reply) + b"\n")

    async def _perform(self, request: Request) -> Reply:
        if self._is_closing:
            raise Refusal(Code.UNAVAILABLE, "the mounter is ending")
        match request:
            case Stage():
                await self._stage(request.mount)
            case Publish():
                await self._publish(request)
            case Unstage():
                await self._unstage(request)
            case Examine():
                if (staged := self._volumes.get(request.volume)) is None:
                    raise Refusal(Code.NOT_FOUND, f"{request.volume} is not staged on this node")
                return Reply(outage=staged.outage, loss=staged.loss)
        return Reply()

    async def _stage(self, mount: Mount) -> tuple[Staged, str]:
        """Return a volume whose mount works, and the device of that."""
        if mount.volume in self._ending:
            raise Refusal(Code.ABORTED, f"the last mount of {mount.volume} is still storing data")
        for other in (one.record.mount for one in self._volumes.values()):
            if other != mount and (other.volume == mount.volume or other.staging == mount.staging):
                message = (
                    f"{other.volume} is staged at {other.staging} with other attributes or options:"
                    " give each volume its own volumeHandle, or end its pods on this node first"
                )
                raise Refusal(Code.ALREADY_EXISTS, message)
        staged = self._volumes.get(mount.volume) or self._add(Record(mount))
        try:
            device = await staged.ensure()
        except Refusal:
            if not staged.is_kept and self._is_wanted(staged):  # no Unstage need follow
                del self._volumes[mount.volume]
            raise
        if not self._is_wanted(staged):
            raise Refusal(Code.ABORTED, f"{mount.volume} was unstaged meanwhile")
        staged.keep()
        self._save()
        return staged, device

    def _is_wanted(self, staged: Staged) -> bool:
        volume = staged.record.mount.volume
        is_ending = self._is_closing or volume in self._ending
        return self._volumes.get(volume) is staged and not is_ending

    async def _publish(self, request: Publish) -> None:
        staged, device = await self._stage(request.mount)
        target, mounted = request.target, _mounted()
        for one in self._volumes.values():
            one.record.targets = [path for path in one.record.targets if path in mounted]
            if one is not staged and target in one.record.targets:
                raise Refusal(Code.ALREADY_EXISTS, f"{target} shows {one.record.mount.volume}")
        staged.check_target(
            target, is_read_only=request.is_read_only, is_exclusive=request.is_exclusive
        )
        if target not in staged.record.targets:
            staged.record.targets.append(target)
            self._save()
        staged.bind(target, device, read_only=request.is_read_only)

    async def _unstage(self, request: Unstage) -> None:
        staged = self._volumes.get(request.volume)
        if staged is None or staged.record.mount.staging != request.staging:
            if all(one.record.mount.staging != request.staging for one in self._volumes.values()):
                bind_mounts.detach(request.staging)
            return
        if request.volume in self._ending:
            raise Refusal(Code.ABORTED, f"the mount of {request.volume} is still storing data")
        if used := _mounted().intersection(staged.record.targets):
            raise Refusal(Code.FAILED_PRECONDITION, f"it is still published at {min(used)}")
        self._ending.add(request.volume)
        try:
            await staged.stop()
        finally:
            self._ending.remove(request.volume)
        del self._volumes[request.volume]
        _LOG.info("%s: unmounted", request.volume)
        self._save()

    # ------------------------------------------------------------ the process

    async def close(self) -> None:
        """Store what pods have written, and end all mounts. The records remain for a successor."""
        self._is_closing = True

        async def end(staged: Staged) -> None:
            if staged.child is not None:
                await staged.child.flush()
            await staged.stop()

        await asyncio.gather(*map(end, self._volumes.values()))

    def reap(self) -> None:
        """Collect the orphans of killed mounts, which a process with the id 1 inherits."""
        own = {one.child.pid for one in self._volumes.values() if one.child is not None}
        with suppress(ChildProcessError):
            while 0 not in own:  # a child whose id is not known yet
                ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if ended is None or ended.si_pid in own:
                    return
                os.waitpid(ended.si_pid, 0)

    def metrics(self) -> Answer:
        """Return the metrics of all mounts, each with the label `volume`."""
        out, volumes = Exposition(), self._volumes.items()
        up = [(name, int(bool(one.page) and not one.outage)) for name, one in volumes]
        out.gauges("nokv_csi_mount_up", "1 while the mount runs and answers.", "volume", up)
        out.counters(
            "nokv_csi_mount_restarts_total",
            "Mounts that replaced one that had ended.",
            "volume",
            [(name, max(0, one.starts - 1)) for name, one in volumes],
        )
        out.gauges(
            "nokv_csi_incomplete_time_seconds",
            "When write-back was last found to have lost unsynced changes; 0: never.",
            "volume",
            [(name, one.record.incomplete_s) for name, one in volumes],
        )
        for name, one in volumes:
            out.add(one.page, f'volume="{escape(name)}"')
        return Answer(HTTPStatus.OK, PROMETHEUS, out.render())


def _mounted() -> set[str]:
    return {path for path, one in mount_table().items() if one.filesystem == FILESYSTEM}


async def _read(reader: asyncio.StreamReader) -> Request:
    try:
        request: Request = msgspec.json.decode(await reader.readline(), type=Request)
    except ValueError as error:
        raise invalid(f"the mounter cannot read the request, and may be too old: {error}") from None
    return request


async def serve(path: Path, settings: Settings, metrics: str) -> None:
    """Answer the node plugin at a socket until SIGTERM or SIGINT.

    Raises:
        ConfigError: another mounter uses the socket.
    """
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    mounter = Mounter(path.with_suffix(".json"), settings)
    pages = {
        "/metrics": mounter.metrics,
        "/healthz": lambda: Answer(HTTPStatus.OK, TEXT, b"ok\n"),
    }
    is_public = bool(metrics) and not is_loopback(parse_address(metrics)[0])
    http = HttpServer(metrics, pages, public=pages if is_public else ())
    with _lock(path.with_suffix(".lock")):
        await http.start()
        listener = _listen(path)  # first: a plugin that is refused unmounts by itself
        mounter.recover()
        server = await asyncio.start_unix_server(mounter.answer, sock=listener)
        _LOG.info("%s is ready", path)
        free_regularly()
        while not ended.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), REAP_S)
            mounter.reap()
        await mounter.close()  # a closed socket would tell the plugin that everything is stored
        server.close()
        await http.stop()


def _listen(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(bytes(path))
    path.chmod(0o600)
    listener.listen()
    return listener


def _lock(path: Path) -> IO[str]:
    file = path.open("w")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        message = f"another mounter holds {path}"
        raise ConfigError(message, hint="run one for each driver on a node") from None
    return file
