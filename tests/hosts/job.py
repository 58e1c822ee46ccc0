"""A job on a compute machine: job.py MOUNT LEDGER. It saves checkpoints, and a last one at SIGTERM.

The ledger lists the acknowledged files for `sha256sum --check`. The job fails at any error.
"""

import fcntl
import hashlib
import os
import signal
import sys
import time
import uuid
from pathlib import Path

mount, ledger = map(Path, sys.argv[1:])


def save(kind: str) -> None:
    path, data = mount / f"{kind}-{uuid.uuid4().hex}", os.urandom(100_000)
    with path.open("wb") as file:
        file.write(data)
        if kind != "last":  # An orderly shutdown must also keep a file that is only closed.
            file.flush()
            os.fsync(file.fileno())
    with ledger.open("a") as lines:
        lines.write(f"{hashlib.sha256(data).hexdigest()}  {path}\n")


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
assert mount.is_mount(), "the job has started before its mount"
with (mount / "log").open("ab", buffering=0) as log:  # It remains open during reloads.
    fcntl.flock(log, fcntl.LOCK_EX)  # If the lock is lost, a write fails.
    while not signal.sigtimedwait([signal.SIGTERM], 0.5):
        save("step")
        log.write(b".")
# Like a real job, it needs time for the last one. A mount that stops too early is gone by then.
time.sleep(2)
save("last")
