"""`nokv warm` and `nokv cache`: fill, show and clear caches."""

from __future__ import annotations

import argparse
import os
from typing import TYPE_CHECKING

from nokv.cli import output, shared_cache
from nokv.cli.arguments import add_action, add_at, add_cache_options, add_flag, set_command
from nokv.cli.connection import default_cache_of, with_reader
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.namespace.put_get_cat import Bar
from nokv.cli.paths import READ, add_path

if TYPE_CHECKING:
    from nokv.client.reads import ReadHandle
    from nokv.errors import NokvError
    from nokv.objects.cache.files_eviction import CacheFolder


def add_warm(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv warm`."""
    parser.epilog = (
        "The cache evicts its oldest contents for them, and refuses what cannot fit. With"
        " NOKV_SHARED_CACHE, it fills those caches, and a disk cache only if you name one."
    )
    add_path(parser, "paths", READ, "a file, or a directory with all below it", "+")
    add_at(parser)
    add_cache_options(parser)
    set_command(parser, _warm_cache)


def _warm_cache(options: argparse.Namespace) -> int:
    from nokv.objects.cache.shared_settings import find_shared

    cache = None if find_shared() else default_cache_of(options)
    return with_reader(_warm, lambda fs: fs.core.use_default_cache(cache))(options)


async def _warm(fs: ReadHandle, options: argparse.Namespace) -> int:
    code, summary = 0, ""

    def start(files: int, n_bytes: int) -> None:
        nonlocal summary
        summary = f"warmed {output.plural(files, 'file')}: {output.size(n_bytes)} in the cache"
        bar.start(files, n_bytes)

    def skipped(error: NokvError) -> None:
        nonlocal code
        complain(error)
        code = EXIT_FAILED

    with Bar("warm") as bar:
        bypassing = await fs.warm(
            options.paths, on_start=start, progress=bar.advance, onerror=skipped
        )
    if bypassing:
        summary += f"; reads of {output.plural(bypassing, 'file')} can bypass it"
    print(summary)
    return code


def add_cache(parser: argparse.ArgumentParser) -> None:
    """Add the actions of `nokv cache`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    status = add_action(
        actions, "status", "show size and hits of your cache; --cache-size changes its limit"
    )
    add_cache_options(status)
    add_flag(status, "--json", "print a JSON object")
    status.set_defaults(run=_status)
    clear = add_action(actions, "clear", "delete the contents of your cache, also while it is used")
    add_cache_options(clear)
    clear.set_defaults(run=_clear)
    shared_cache.add_actions(actions)


def _folder(options: argparse.Namespace) -> CacheFolder:
    from nokv.objects.cache.disk import find_cache, no_cache
    from nokv.objects.cache.files_eviction import CacheFolder

    settings = default_cache_of(options) or find_cache(options.cache_dir, options.cache_size)
    if not settings.directory:
        raise no_cache()
    return CacheFolder(*settings)


def _status(options: argparse.Namespace) -> int:
    is_resized, folder = options.cache_size is not None, _folder(options)
    is_there = os.path.lexists(folder.path) or is_resized
    usage = folder.measure() if is_there else folder.usage
    if not is_there:
        output.note(f"nothing has used a cache in {folder.path.parent} yet")
    if options.json:
        names = ("used_bytes", "limit_bytes", "hits", "hit_bytes", "misses")
        counts = {name: getattr(usage, name) for name in names}
        output.line(output.named("folder", str(folder.path)) | counts)
        return 0
    print(f"folder  {output.shown(str(folder.path))}")
    print(f"size    {output.size(usage.used_bytes)} of {output.size(usage.limit_bytes)}")
    print(f"reads   {hits_text(usage.hits, usage.hit_bytes, usage.misses)}")
    if is_there and folder.room_bytes < usage.limit_bytes - usage.used_bytes:
        room = output.size(max(0, folder.room_bytes))
        output.note(f"the disk has room for only {room} more, because a tenth of it remains free")
    return 0


def _clear(options: argparse.Namespace) -> int:
    folder = _folder(options)
    print(f"freed {output.size(folder.clear() if os.path.lexists(folder.path) else 0)}")
    return 0


def hits_text(hits: int, hit_bytes: int, misses: int) -> str:
    """Return the counts of a cache's reads as text."""
    missed = output.plural(misses, "miss", "misses")
    return f"{output.plural(hits, 'hit')} with {output.size(hit_bytes)}, {missed}"
