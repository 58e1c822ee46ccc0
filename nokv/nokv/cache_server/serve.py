"""Runs nginx with its filler, and keeps its signing key and its certificate current."""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from http import HTTPStatus
from pathlib import Path

from aiohttp import web

from nokv.cache_server import nginx
from nokv.cache_server.filler import Filler
from nokv.cache_server.nginx import Settings
from nokv.cache_server.verifier import Verifier
from nokv.errors import ConfigError, ObjectMissing, Unavailable
from nokv.monitoring.exposition import Exposition
from nokv.monitoring.http import PROMETHEUS, Answer, HttpServer
from nokv.objects.cache.passes import KEY_S, read_key, replace_key
from nokv.objects.interface import ObjectStore
from nokv.objects.retry import Outcomes
from nokv.wire.address import cannot_listen, format_address, parse_address
from nokv.wire.tls import certificate_expires_s, certificate_in

log = logging.getLogger("nokv.cache")


async def serve(
    settings: Settings,
    store: ObjectStore,
    outcomes: Outcomes,
    volume: str,
    metrics: str,
    on_ready: Callable[[str, str], None],
) -> None:
    """Serve until it is cancelled. `on_ready` gets the addresses of the cache and the metrics.

    Raises:
        ConfigError: a setting is wrong, or another cache uses the folder.
        Unavailable: nginx has ended, or its files were removed.
    """
    filler = Filler(store, outcomes, settings.folder, settings.size_bytes)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(filler.close)
        secrets = await _secrets(settings, store)
        folder = stack.enter_context(_locked(settings.folder))
        settings = settings._replace(listen=_free_address(settings.listen))
        sockets = f"/proc/self/fd/{folder}"  # the path of a socket has at most 107 bytes
        verifier = Verifier(f"{sockets}/inner.sock")
        stack.push_async_callback(verifier.close)
        for name, answer in ("filler", filler.answer), ("verifier", verifier.answer):
            await (runner := web.ServerRunner(web.Server(answer), shutdown_timeout=1)).setup()
            stack.push_async_callback(runner.cleanup)
            await web.UnixSite(runner, f"{sockets}/{name}.sock", backlog=4096).start()
        nginx.write_access(settings, volume, secrets[0])
        process = await stack.enter_async_context(nginx.running(settings))
        routes = {"/metrics": partial(_metrics, filler, settings)}
        server = HttpServer(metrics, routes, public=routes, keep_host=True)
        stack.push_async_callback(server.stop)
        on_ready(settings.listen, await server.start())
        counting = asyncio.create_task(_count(process, filler))
        stack.push_async_callback(asyncio.wait, [counting])
        stack.callback(counting.cancel)
        while process.returncode is None:
            await asyncio.sleep(KEY_S)
            if not (settings.folder / "filler.sock").exists():
                raise Unavailable(f"{settings.folder} was emptied", hint="start the cache again")
            (settings.folder / "objects").mkdir(0o700, exist_ok=True)
            try:
                if (found := await _secrets(settings, store)) != secrets:
                    nginx.write_access(settings, volume, found[0])
                    process.send_signal(signal.SIGHUP)
                    secrets = found
                    log.info("the signing key or the certificate is new")
            except OSError as error:
                log.warning("the signing key and the certificate remain: %s", error)
        raise Unavailable(f"nginx has ended with {process.returncode}", hint="start it again")


async def _count(process: asyncio.subprocess.Process, filler: Filler) -> None:
    assert process.stdout is not None
    async for line in process.stdout:
        filler.count(line)


async def _secrets(settings: Settings, store: ObjectStore) -> tuple[bytes, object]:
    """Return the signing key and the certificate. If two caches create a key, the last counts."""
    hint = "create one: nokv certs cache HOST"
    if not (certificate := certificate_in(str(settings.cert), str(settings.key))):
        message = f"{settings.cert} and {settings.key} are not a readable certificate and its key"
        raise ConfigError(message, hint=hint)
    if any(name.startswith("nokv://") for _, name in certificate.get("subjectAltName", ())):
        raise ConfigError(f"{settings.cert} belongs to a node or a client", hint=hint)
    try:
        return await read_key(store), certificate
    except ObjectMissing:
        await replace_key(store)
        return await read_key(store), certificate


@contextmanager
def _locked(folder: Path) -> Iterator[int]:
    """Create the folder, which only this user may read, and yield its descriptor."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if os.fstat(descriptor).st_uid != os.geteuid():
            raise ConfigError(f"{folder} belongs to another user", hint="choose another --dir")
        os.fchmod(descriptor, 0o700)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(f"another cache uses {folder}", hint="choose another --dir") from None
        yield descriptor
    finally:
        os.close(descriptor)


def _free_address(listen: str) -> str:
    """Return an address as numbers. nginx would share a port with another cache."""
    host, port = parse_address(listen)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.create_server((host, port), family=family) as trial:
            return format_address(*trial.getsockname()[:2])
    except OSError as error:
        raise cannot_listen(error, "--listen") from None


def _metrics(filler: Filler, settings: Settings) -> Answer:
    out, expires_s = Exposition(), certificate_expires_s(str(settings.cert), str(settings.key))
    out.counters("nokv_cache_requests_total", "Requests.", "outcome", filler.requests.items())
    out.counter("nokv_cache_hit_bytes_total", "Bytes of the hits.", filler.hit_bytes)
    out.counter("nokv_cache_fills_total", "Objects fetched from the bucket.", filler.fills)
    out.counter("nokv_cache_filled_bytes_total", "Bytes of those objects.", filler.filled_bytes)
    out.gauge("nokv_cache_certificate_expiry_seconds", "Seconds since the epoch.", expires_s)
    return Answer(HTTPStatus.OK, PROMETHEUS, out.render())
