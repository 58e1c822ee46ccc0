"""Entry point of a node's child processes: `python -m nokv.server.launch MODULE`."""

from __future__ import annotations

import signal
import sys
from typing import Final

_ROLES: Final = ("nokv.server.shard", "nokv.server.worker", "nokv.server.signer")


def main() -> int:
    """Run one of a node's processes and return its exit code."""
    # The supervisor blocks the signals that it waits for. Child processes inherit the mask, so
    # reset it.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    role = sys.argv[1] if len(sys.argv) == 2 else ""
    if role == _ROLES[0]:
        from nokv.server.shard import main as shard

        return shard.main()
    if role == _ROLES[1]:
        from nokv.server.worker import main as worker

        return worker.main()
    if role == _ROLES[2]:
        from nokv.server.signer import main as signer

        return signer.main()
    sys.stderr.write("do not run this directly: use nokv serve\n")
    return 2


if __name__ == "__main__":
    sys.exit(main())
