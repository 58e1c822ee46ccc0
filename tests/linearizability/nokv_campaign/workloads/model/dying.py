"""`python dying.py CLUSTER PATH N`: publish a directory, and die before the command number N.

If it fails earlier, it prints the class of the error.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys

import nokv
from nokv.errors import NokvError


async def _publish(cluster: str, path: str, fatal: int) -> None:
    commands = 0

    async def die(point: str) -> None:
        nonlocal commands
        commands += point == "publish"
        if commands == fatal:
            os.kill(os.getpid(), signal.SIGKILL)

    config = nokv.ClientConfig(deadline_s=10.0, store_deadline_s=10.0, session_ttl_s=5.0)
    async with nokv.connect(cluster, config=config, fault_point=die) as fs:
        await fs.publish(path, {"never": bytes(20_000)}, "replace", reuse=False)


if __name__ == "__main__":
    try:
        asyncio.run(_publish(sys.argv[1], sys.argv[2], int(sys.argv[3])))
    except NokvError as error:
        print(type(error).__name__)
        sys.exit(str(error))
