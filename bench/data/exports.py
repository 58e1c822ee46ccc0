"""`nokv export` beside `rclone copy`, as whole programs with one MinIO as their target.

The export reads a volume whose objects are on that MinIO. rclone reads the same files from another
bucket there, through a remote of its own, so that it moves the bytes too instead of asking the
server for a copy. A third column has rclone read them from a local directory, which spares the
server all GETs. rclone sends as many files at a time as the export does.
"""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import ExitStack
from typing import Final

from bench.harness import comparison
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench, store_on
from nokv.client import ClientConfig
from nokv.testing.programs import program
from nokv.testing.s3server import S3Server

TITLE: Final = "nokv export beside rclone copy, to the same MinIO"
RCLONE: Final = "rclone from a bucket"
LOCAL: Final = "rclone from a directory"
MIB: Final = 1024 * 1024
LARGE_FILES: Final = 4
LARGE_MIB: Final = 256
SMALL_FILES: Final = 2000
"""Both sizes are for `--seconds 1`."""
SMALL_BYTES: Final = 16 * 1024


def _rclone(server: S3Server, *arguments: str) -> None:
    """Run rclone with the remotes `from` and `to`."""
    settings = {"TYPE": "s3", "PROVIDER": "Minio", "ENV_AUTH": "true", "ENDPOINT": server.endpoint}
    variables = {
        f"RCLONE_CONFIG_{remote}_{name}": value
        for remote in ("FROM", "TO")
        for name, value in settings.items()
    }
    options = ["--config", os.devnull, "--transfers", str(ClientConfig().parallel)]
    subprocess.run(
        [program("rclone"), *arguments, *options], env=os.environ | variables, check=True
    )


async def run(bench: Bench) -> list[Line]:
    """Measure large files, and many small ones."""
    return _measure(bench)


def _measure(bench: Bench) -> list[Line]:
    size_mib, count = bench.scaled(LARGE_MIB), bench.scaled(SMALL_FILES)
    large = Line("large", f"{LARGE_FILES} files of {size_mib:,} MiB", "MiB/s")
    small = Line("small", f"{count:,} files of {SMALL_BYTES // 1024} KiB", "files/s")
    with ExitStack() as stack:
        server, build = bench.minio(stack), bench.builds[0]
        cluster = ("--cluster", bench.cluster(stack, 1, store=store_on(server)).addresses)
        for line, files, size, amount in (
            (large, LARGE_FILES, size_mib * MIB, LARGE_FILES * size_mib),
            (small, count, SMALL_BYTES, count),
        ):
            local, name = bench.scratch(stack), line.key
            for number in range(files):
                (local / str(number // 100)).mkdir(exist_ok=True)
                (local / str(number // 100) / str(number)).write_bytes(os.urandom(size))
            build.nokv("put", "-r", str(local), f"/{name}", *cluster)
            _rclone(server, "copy", str(local), f"to:plain/{name}")
            sources = {RCLONE: f"from:plain/{name}", LOCAL: str(local)}
            for turn, column in in_turns([NOKV, *sources], bench.repeats):
                _rclone(server, "mkdir", "to:target")
                os.sync()
                begun_s = time.perf_counter()
                if column == NOKV:
                    build.nokv("export", f"/{name}", "s3://target/out", *cluster)
                else:
                    _rclone(server, "copy", sources[column], "to:target/out")
                line.add(turn, column, amount / (time.perf_counter() - begun_s))
                _rclone(server, "purge", "to:target")
    comparison.show("exports", TITLE, bench.facts, [large, small])
    return [large, small]
