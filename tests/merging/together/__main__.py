"""`python -m tests.merging.together --minutes 30`: mix the SDK, fsspec and S3 at random."""

import argparse
import gc
import itertools
import sys
import tempfile
import time
import traceback

import pytest
from tests.merging.machine import SEEN
from tests.merging.together.running import run

from nokv.testing.minio import MinIO

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--start", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="run at least so many seeds")
parser.add_argument("--minutes", type=float, default=0, help="run at least so long")
parser.add_argument("--shrink", action="store_true", help="shorten a failure, for up to 5 minutes")
parser.add_argument(
    "--sdk-only", action="store_true", help="leave out S3, fsspec, ACLs and schedules"
)
arguments = parser.parse_args()
gc.set_threshold(50_000, 20, 100)  # as in a node
end_s, failed = time.monotonic() + 60 * arguments.minutes, []
with tempfile.TemporaryDirectory() as folder, MinIO(folder) as server:
    for seed in itertools.count(arguments.start):
        try:
            run(server, seed, shrinks=arguments.shrink, sdk_only=arguments.sdk_only)
        except Exception, pytest.fail.Exception:  # noqa: BLE001 - it is printed
            failed.append(seed)
            print(f"seed {seed}: {traceback.format_exc()}", flush=True)
        if seed + 1 >= arguments.start + arguments.seeds and time.monotonic() >= end_s:
            break
print(", ".join(f"{outcome}: {count}" for outcome, count in sorted(SEEN.items())))
print(f"seeds {arguments.start} to {seed}; failed: {failed or 'none'}")
sys.exit(bool(failed))
