"""The notifications with which the filesystem makes the kernel drop what it has cached."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from nokv_fuse.metadata.nodes import Name, Node


def _at_once(*_: object) -> asyncio.Future[None]:
    dropped = asyncio.get_running_loop().create_future()
    dropped.set_result(None)
    return dropped


class Notifications(NamedTuple):
    """The methods of `Device` with these names. The defaults do nothing."""

    invalidate: Callable[[int], asyncio.Future[None]] = _at_once
    drop_end: Callable[[int, int, int, bytes], asyncio.Future[None]] = _at_once
    forget_attributes: Callable[[int], None] = lambda _: None
    forget_files: Callable[[Sequence[Node]], None] = lambda _: None
    forget_names: Callable[[Sequence[Name]], asyncio.Future[None]] = _at_once
