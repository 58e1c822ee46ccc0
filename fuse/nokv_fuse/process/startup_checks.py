"""Checks a new mount: that it hides none of its own files, and what cluster and store allow."""

from __future__ import annotations

import asyncio
import os
import secrets
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.client.inner import Core, expect
from nokv.errors import ConfigError, ObjectStoreDenied, ObjectStoreError
from nokv.objects.layout import PROBES_PREFIX
from nokv.objects.retry import RetryingStore
from nokv.types.formats import PUBLISH_FORMAT
from nokv.wire.rpc import Status, StatusReply
from nokv.wire.tls import CA_ENV, CERT_ENV, KEY_ENV

PROBE_S: Final = 5.0


def avoid(directory: str) -> None:
    """Make sure that this process never accesses its own mount: it would wait for itself.

    Raises:
        ConfigError: this program, or its folder for temporary files, lies below the directory.
    """
    own = [sys.prefix, sys.base_prefix, __file__]
    if any(Path(path).resolve().is_relative_to(directory) for path in own):
        message = f"nokv is installed below {directory}, which the mount would hide"
        raise ConfigError(message, hint="mount another directory")
    temporary = tempfile.gettempdir()  # of deleted files that programs still write to
    if Path(temporary).resolve().is_relative_to(directory):
        message = f"temporary files are in {temporary}, which the mount would hide"
        raise ConfigError(message, hint="set TMPDIR to a folder outside of the mount")
    for name in (CA_ENV, CERT_ENV, KEY_ENV):  # relative to where the mount was started
        if path := os.environ.get(name, "").strip():
            os.environ[name] = str(Path(path).expanduser().absolute())
    os.chdir("/")
    avoid_imports(directory)


def avoid_imports(directory: str) -> None:
    """Make sure that no later import searches the mount."""
    sys.path[:] = [
        path for path in sys.path if path and not Path(path).resolve().is_relative_to(directory)
    ]


async def need_format(core: Core) -> None:
    """Raise ConfigError if the cluster does not support what publishes of a mount need."""
    if await core.speaks(PUBLISH_FORMAT):
        return
    reply = await core.router.call_leader(Status(), core.config.deadline_s)
    status = expect(reply, StatusReply)
    newest = {status.node: status.format_max} | {p.node: p.format_max for p in status.peers}
    old = [str(node) for node, number in sorted(newest.items()) if number < PUBLISH_FORMAT]
    if not old:
        message = "the cluster has not finished its upgrade"
        raise ConfigError(message, hint="try again in a few seconds").passing()
    message = f"these nodes are too old for a mount that can write: {', '.join(old)}"
    hint = "upgrade them, or mount with --read-only; nokv member list shows their formats"
    raise ConfigError(message, hint=hint)


async def has_read_only_keys(core: Core) -> bool:
    """Return whether the store refuses an empty object. A token writes with the nodes' keys."""
    store, name = await core.object_store(), PROBES_PREFIX + secrets.token_hex(16)
    if core.caller.token or not isinstance(store, RetryingStore):
        return False
    with suppress(ObjectStoreError, TimeoutError):
        async with asyncio.timeout(PROBE_S):
            try:
                await store.inner.put(name, b"")
            except ObjectStoreDenied:
                return True
            await store.inner.delete([name])
    return False


def need_visible_storage(core: Core, directory: str) -> None:
    """Raise ConfigError if the volume's objects or the disk cache lie below the directory."""
    volume, disk = core.volume, core.storage.disk
    if disk is not None and disk.folder.path.resolve().is_relative_to(directory):
        message = f"the disk cache is in {disk.folder.path}, which the mount would hide"
        raise ConfigError(message, hint="name a cache directory outside of the mount")
    if volume.kind == "local" and Path(volume.bucket).resolve().is_relative_to(directory):
        message = f"the volume's objects are in {volume.bucket}, which the mount would hide"
        raise ConfigError(message, hint="mount another directory")
