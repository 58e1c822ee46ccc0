"""NoKV: a shared filesystem for AI training and agents, with file contents in S3.

import nokv

async with nokv.connect("127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103") as fs:
    done = await fs.publish("/models/run-7", {"meta.json": b"{}"})

with nokv.connect_sync() as fs:  # the cluster named by NOKV_CLUSTER, or started by `nokv up`
    print(fs.read("/models/run-7/meta.json"))
"""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 - no thread can import it after the main one has ended
import sys as _sys
from typing import TYPE_CHECKING

from nokv import _moved, errors

if TYPE_CHECKING:
    from nokv import types
    from nokv.client import (
        AsyncClient,
        Change,
        ClientConfig,
        Conflict,
        Entry,
        FileInfo,
        MergeResult,
        Published,
        TlsFiles,
        Watch,
        connect,
    )
    from nokv.client.sync import Client, connect_sync

    __version__: str

_sys.meta_path.append(_moved.MovedModules())

_LAZY = {
    "types": "nokv.types",
    "connect": "nokv.client",
    "AsyncClient": "nokv.client",
    "Change": "nokv.client",
    "ClientConfig": "nokv.client",
    "Conflict": "nokv.client",
    "Entry": "nokv.client",
    "FileInfo": "nokv.client",
    "MergeResult": "nokv.client",
    "Published": "nokv.client",
    "TlsFiles": "nokv.client",
    "Watch": "nokv.client",
    "Client": "nokv.client.sync",
    "connect_sync": "nokv.client.sync",
}
"""Imported at first use, because a node's processes import this package without the client."""

__all__ = [
    "AsyncClient",
    "Change",
    "Client",
    "ClientConfig",
    "Conflict",
    "Entry",
    "FileInfo",
    "MergeResult",
    "Published",
    "TlsFiles",
    "Watch",
    "connect",
    "connect_sync",
    "errors",
    "types",
]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "__version__"})


def __getattr__(name: str) -> object:
    if name == "__version__":
        from importlib.metadata import version

        return version("nokv")
    if name not in _LAZY and name != "torch":
        message = f"module 'nokv' has no attribute {name!r}"
        raise AttributeError(message)
    from importlib import import_module

    module = import_module(_LAZY.get(name, "nokv.torch"))
    found = module if name in {"types", "torch"} else getattr(module, name)
    globals()[name] = found
    return found
