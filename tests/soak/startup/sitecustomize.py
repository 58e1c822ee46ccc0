"""Shrink the caches of each process in a soak, and let the soak plant a leak in it.

Python imports this module at its start, because the soak puts this folder into PYTHONPATH.
"""

import os
import signal
from functools import lru_cache, partial
from importlib.machinery import SourceFileLoader

LEAK_SIGNAL, LEAK_BYTES = signal.SIGRTMIN, 8192
"""One signal for each sample leaks 4 MiB an hour."""


def _small_lru(function):
    return lru_cache(16)(function.__wrapped__)


def _with_two_threads(serve):
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    async def run(options):
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
        await serve(options)

    return run


SMALL = {
    "nokv.agent.index.field_sets": {"UNUSED_MAX": 16},
    "nokv.agent.index.schema": {"STATEMENTS_MAX": 32},
    "nokv.agent.index.sequences": {"place_of": _small_lru},
    "nokv.agent.index.store": {"PRUNE_SETS": 32},
    "nokv.cli.console": {"_serve": _with_two_threads},
    "nokv.client.cluster.read_patterns": {"DIRECTORIES_MAX": 16},
    "nokv.concurrency.unused_memory": {"PAUSE_S": 5, "PAUSE_FACTOR": 100},
    "nokv.objects.transfer.read": {"_name_of": _small_lru},
    "nokv.server.shard.shard": {"GroupConfig": lambda old: partial(old, cache_bytes=256 << 10)},
    "nokv.server.signer.uploads": {"TOKENS_MAX": 16},
    "nokv.state.machine": {"FAILURES_MAX": 64},
    "nokv.state.store.delegations": {"LOGGED_MAX": 64, "BLOCKED_MAX": 64},
    "nokv_fuse.files.quotas": {"DIRECTORIES_MAX": 16},
    "nokv_fuse.handover.ledger": {"SLACK_BYTES": 64 << 10},
    "nokv_fuse.metadata.cache": {"NAMES_MAX": 100},
    "nokv_fuse.metadata.held_directories": {"CHANGED_MAX": 64},
    "nokv_fuse.metadata.delegations": {"NOTED_MAX": 32},
    "nokv_fuse.metadata.nodes": {"KNOWN_MAX": 100, "BATCH": 10},
}
"""By module and name: the new value, or a function that makes it from the old one."""


def _load_small(loader, module, load=SourceFileLoader.exec_module):
    load(loader, module)
    for name, new in SMALL.get(module.__name__, {}).items():
        old = getattr(module, name)
        setattr(module, name, new(old) if callable(new) else new)


if __name__ == "sitecustomize":
    SourceFileLoader.exec_module = _load_small
    leaked = []
    signal.signal(LEAK_SIGNAL, lambda *_: leaked.append(os.urandom(LEAK_BYTES)))
