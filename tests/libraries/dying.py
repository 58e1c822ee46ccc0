"""After this import, one worker is killed before it publishes a file, and one right after that."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import fsspec

from nokv.fsspec import NokvFileSystem
from nokv.fsspec.writer import Writer


class Dying(NokvFileSystem):
    """A worker imports this module when it unpickles the filesystem."""


def _die_once(when: str) -> None:
    with suppress(FileExistsError):
        (Path.home() / f"killed-{when}").touch(exist_ok=False)
        os.kill(os.getpid(), signal.SIGKILL)


async def _publish(*arguments, publish=Writer._publish_body, **options):
    _die_once("before")
    info = await publish(*arguments, **options)
    _die_once("after")
    return info


Writer._publish_body = _publish
fsspec.register_implementation("nokv", Dying, clobber=True)
