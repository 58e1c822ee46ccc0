"""`nokv cache serve` and `nokv cache rotate-key`: the cache that machines share."""

from __future__ import annotations

import argparse
import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.cli.arguments import add_action, duration_ns, filled, set_command, size_bytes
from nokv.cli.connection import connect_to, with_client
from nokv.cli.signals import cancelled_by_signals
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.client import AsyncClient


def add_actions(actions: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add both actions."""
    serve = add_action(actions, "serve", "serve a cache for the clients with NOKV_SHARED_CACHE")
    for name, kind, metavar, text in (
        ("--dir", filled, "DIR", "a directory on a fast local disk"),
        ("--size", size_bytes, "SIZE", "the limit of its contents, such as 2TiB"),
        ("--listen", str, "HOST:PORT", "the address, such as 10.0.0.9:7401"),
        ("--cert", Path, "FILE", "its own certificate, as from nokv certs cache"),
        ("--key", Path, "FILE", "the key of that certificate"),
    ):
        serve.add_argument(name, type=kind, metavar=metavar, required=True, help=text)
    serve.add_argument(
        "--max-age", type=duration_ns, default="7d", metavar="TIME",
        help="how long it serves an object, and keeps an unused one (default: 7d)",
    )  # fmt: skip
    serve.add_argument("--metrics", metavar="HOST:PORT", default="", help="serve /metrics there")
    set_command(serve, lambda options: asyncio.run(_serve(options)))
    serve.set_defaults(is_service=True)
    rotate = add_action(actions, "rotate-key", "replace the signing key of the shared caches")
    set_command(rotate, with_client(_rotate))


async def _serve(options: argparse.Namespace) -> int:
    import logging

    from nokv.cache_server.nginx import Settings, find_nginx
    from nokv.cache_server.serve import serve
    from nokv.host.log_lines import line_handler
    from nokv.objects.retry import Outcomes
    from nokv.objects.stores.open import as_reached, open_store
    from nokv.objects.volume_marker import await_volume
    from nokv.types.limits import BLOCK_BYTES

    def ready(address: str, metrics: str) -> None:
        also = metrics and f" and http://{metrics}/metrics"
        print(f"serving https://{address}{also}", file=sys.stderr, flush=True)

    age_s = options.max_age // 1_000_000_000
    if options.size < BLOCK_BYTES or age_s < 1:
        raise UsageError("--size must be at least 4MiB, and --max-age at least 1s")
    find_nginx()
    logging.basicConfig(handlers=[line_handler("%(asctime)s %(levelname)s %(message)s")])
    logging.getLogger("nokv.cache").setLevel(logging.INFO)
    folder = Path(options.dir, "nokv-shared")  # nginx deletes the files that it does not know
    given = options.size, age_s, options.listen, options.cert, options.key
    with cancelled_by_signals():
        async with connect_to(options, options.timeout) as fs:
            volume = await fs.core.read_volume()
        settings, outcomes = Settings(folder, *given), Outcomes()
        store = open_store(as_reached(volume), outcomes=outcomes, kms_key=volume.kms_key or "")
        try:
            await await_volume(store, volume.volume, options.timeout)
            await serve(settings, store, outcomes, volume.volume, options.metrics, ready)
        finally:
            await store.close()
    return 0


async def _rotate(fs: AsyncClient, _: argparse.Namespace) -> int:
    from nokv.objects.cache.passes import KEY_S, replace_key

    if fs.core.caller.token:
        raise UsageError("a token cannot replace the key", hint="use the keys of the bucket")
    await replace_key(await fs.core.object_store())
    print(f"caches refuse the old key within {2 * KEY_S:g} seconds")
    return 0
