"""The shard process: starts the replica and the HTTP server and runs them until a signal."""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import os
import resource
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import uvloop

from nokv._guard import EXIT_REFUSED, refuse_optimised
from nokv.concurrency.unused_memory import collect_rarely, free_regularly
from nokv.errors import DataDirectoryError, NokvError
from nokv.kv.errors import StoreFailed
from nokv.monitoring.http import HttpServer
from nokv.server import checkpoint_channel, last_failure, logs
from nokv.server.datadir import REFUSAL_FILE, giving_hint, home, read_identity
from nokv.server.process import ProcessSpec, die_with_parent
from nokv.server.shard.failures import find_cause
from nokv.server.shard.http_pages import PUBLIC, NodeView
from nokv.server.shard.shard import Shard
from nokv.server.shard.stuck_loop import ending_if_stuck
from nokv.state.machine import Incompatible
from nokv.wire.address import cannot_listen
from nokv_replication import Fatal
from nokv_replication.driver import EXIT_FATAL

log = logging.getLogger("nokv.shard")


def _allow_files() -> None:
    """Raise the soft limit of open files, which is often 1,024, to the hard one."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # macOS refuses an unlimited number
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


async def _run(spec: ProcessSpec) -> int:
    with ending_if_stuck(spec.config, spec.shard):
        return await _serve(spec)


async def _serve(spec: ProcessSpec) -> int:
    _allow_files()
    loop = asyncio.get_running_loop()
    try:
        shard = Shard(
            spec.config,
            checkpoint_channel.inherited(spec.channel_fds[spec.shard]),
            shard=spec.shard,
            is_lost=spec.is_lost,
            on_hosted=lambda: os.kill(spec.parent, signal.SIGUSR1),
            start_signer=lambda: os.kill(spec.parent, signal.SIGUSR2),
        )
    except Exception as error:
        cause = find_cause(spec.config, spec.shard, error)
        if isinstance(cause, NokvError | StoreFailed | Incompatible | Fatal | PermissionError):
            return _not_started(spec, cause)
        raise
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)

    def on_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, StoreFailed | MemoryError | AssertionError):
            shard.fail(error)
        loop.default_exception_handler(context)

    loop.set_exception_handler(on_exception)
    view = NodeView(shard)
    if spec.shard and spec.config.http.listen:
        shard.metrics = lambda: view.metrics().body
    http = HttpServer(
        "" if spec.shard else spec.config.http.listen,
        view.routes(),
        spec.config.http.connections_max,
        PUBLIC if spec.config.http.public else (),
    )
    try:
        await _listen(shard, http)
    except NokvError as error:
        return _not_started(spec, error)
    if spec.shard:
        with suppress(OSError):
            _refusal_path(spec).unlink()
    gc.collect()
    collect_rarely()
    free_regularly(blocks_max=1_000_000)  # a longer round could cause an election
    await stop.wait()
    try:
        await shard.drain()
        await http.stop()
        await shard.close()
    except BaseException as error:  # noqa: BLE001 - a failed last commit is a crash like any other
        shard.fail(error)
    return 0


def _refusal_path(spec: ProcessSpec) -> Path:
    return home(Path(spec.config.data_dir), spec.shard) / REFUSAL_FILE


def _not_started(spec: ProcessSpec, error: Exception) -> int:
    """Report why the process does not start, and return its exit code."""
    what = f"shard {spec.shard}" if spec.shard else "the node"
    if not isinstance(error, NokvError) and os.strerror(errno.EACCES) in str(error):  # also LMDB's
        error = DataDirectoryError(str(error), hint=giving_hint(Path(spec.config.data_dir)))
    log.critical("%s does not start: %s", what, error)
    may_pass = isinstance(error, NokvError) and error.may_pass
    is_refused = isinstance(error, NokvError | Incompatible) and not may_pass
    if spec.shard:
        state = "stays down until the node is restarted" if is_refused else "cannot start"
        with suppress(OSError):
            _refusal_path(spec).write_text(f"its process {state}: {error}", "utf-8", "replace")
    return EXIT_REFUSED if is_refused else 1 if may_pass else EXIT_FATAL


async def _listen(shard: Shard, http: HttpServer) -> None:
    """Start the replica and the HTTP server. Raises ConfigError if it cannot listen."""
    try:
        fields = {"rpc": await shard.start(), "http": await http.start(), "pid": os.getpid()}
    except OSError as error:
        raise cannot_listen(error, "peer, rpc and http") from error
    log.info("node serves", extra={"fields": fields})


def main() -> int:
    """Run a shard process for the supervisor and return the exit code."""
    refuse_optimised()
    spec = msgspec.json.decode(sys.stdin.buffer.readline(), type=ProcessSpec)
    die_with_parent(spec.parent)
    identity = read_identity(Path(spec.config.data_dir))
    process = f"shard-{spec.shard}" if spec.shard else "shard"
    logs.configure(
        spec.config.logging.level, spec.config.logging.format, node=identity.node, process=process
    )
    logs.SHARD.set(spec.shard)
    data_dir = Path(spec.config.data_dir)
    if not spec.shard:
        logging.getLogger().addHandler(last_failure.Recorder(data_dir))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        code = runner.run(_run(spec))
    if not (code or spec.shard):
        last_failure.forget(data_dir)
    return code


if __name__ == "__main__":
    sys.exit(main())
