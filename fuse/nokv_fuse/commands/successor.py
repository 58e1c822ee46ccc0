"""The program that a keeper starts to take over its mount. Keepers of older builds know this name.

Its arguments are the directory and five descriptors: the channel to the keeper, standard error or
-1, the connection to the kernel and the ledger. With the second one, this is a reload, and
descriptor 2 leads to the current server until then.
"""

from __future__ import annotations

import logging
import socket
import sys

from nokv.errors import NokvError
from nokv.host.log_lines import line_handler
from nokv_fuse.handover.ledger import Ledger
from nokv_fuse.process import event_loop
from nokv_fuse.process.keeper_channel import KeeperChannel
from nokv_fuse.process.startup_checks import avoid_imports
from nokv_fuse.process.takeover import take_over


def main() -> int:
    """Serve the mount until its end, and return the exit code."""
    directory = sys.argv[1]
    channel, errors, connection, *files = map(int, sys.argv[2:7])
    keeper = KeeperChannel(socket.socket(fileno=channel), directory)
    logging.basicConfig(handlers=[line_handler()])
    avoid_imports(directory)
    keeper.send("started")
    try:
        return int(event_loop.run(take_over(keeper, Ledger(files), connection, errors)))
    except NokvError as error:
        text = f"{error.message}\nhint: {error.hint}" if error.hint else error.message
    except OSError as error:
        text = str(error)
    sys.stderr.write(f"nokv: {text}\n")  # during a reload, the old server looks for this prefix
    return 1


if __name__ == "__main__":
    sys.exit(main())
