"""The program that a keeper starts to take over its mount. Keepers of older builds know this name.

Its arguments are the directory and five descriptors: the channel to the keeper, standard error or
-1, the connection to the kernel and the ledger. With the second one, this is a reload, and
descriptor 2 leads to the present server until then.
"""

from __future__ import annotations

import logging
import socket
import sys

from nokv.cli.complaints import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.output import LOG_FORMAT


def main() -> int:
    """Serve the mount until its end, and return the exit code."""
    import uvloop

    from nokv_fuse.handover.ledger import Ledger
    from nokv_fuse.process.link import Link
    from nokv_fuse.process.serve import avoid_imports, take_over

    directory = sys.argv[1]
    channel, errors, connection, *files = map(int, sys.argv[2:7])
    link = Link(socket.socket(fileno=channel), directory)
    logging.basicConfig(format=LOG_FORMAT)
    avoid_imports(directory)
    link.send("started")
    try:
        return int(uvloop.run(take_over(link, Ledger(files), connection, errors)))
    except OSError as error:
        complain(error)
        return EXIT_FAILED


if __name__ == "__main__":
    sys.exit(main())
