"""The first reads and the writes of a training job, and their data.

A load gets the folder of its data. A read returns a value that depends on the bytes that it read.
`scaled` turns a size into that of this run.
"""

from __future__ import annotations

import json
import mmap
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import sysconfig
import zlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final

import numpy as np
import safetensors.numpy

MIB: Final = 1 << 20
READERS: Final = 8
LOADERS: Final = 256
SMALL_MEMORY_MIB: Final = 32
MODEL: Final = "model.safetensors"

Scaled = Callable[[int], int]
Data = Callable[[Path, Scaled], None]
"""Fills a folder."""

# ---------------------------------------------------------------- data


def _layers(count: int) -> list[str]:
    return [f"layers.{n // 4}.{'qkvo'[n % 4]}" for n in range(count)]


def _files(folder: Path, count: int, least_bytes: int, most_bytes: int) -> None:
    noise = np.random.default_rng(count)
    for number, size in enumerate(noise.integers(least_bytes, most_bytes + 1, count)):
        (folder / f"{number:05}").write_bytes(noise.bytes(int(size)))


def model(folder: Path, scaled: Scaled) -> None:
    noise = np.random.default_rng(0)
    tensors = {name: noise.random((1024, 1024), np.float32) for name in _layers(scaled(128))}
    safetensors.numpy.save_file(tensors, folder / MODEL)


def shards(folder: Path, scaled: Scaled) -> None:
    _files(folder, READERS, scaled(64 * MIB), scaled(64 * MIB))


def samples(folder: Path, scaled: Scaled) -> None:
    _files(folder, scaled(1000), 40_000, 200_000)


def more_samples(folder: Path, scaled: Scaled) -> None:
    _files(folder, scaled(10 * SMALL_MEMORY_MIB * MIB // 120_000), 40_000, 200_000)


def thumbnails(folder: Path, scaled: Scaled) -> None:
    _files(folder, scaled(20_000), 20_000, 60_000)


def table(folder: Path, scaled: Scaled) -> None:
    import pyarrow.parquet

    noise = np.random.default_rng(0)
    columns = pyarrow.table({f"c{n}": noise.random(scaled(2_000_000)) for n in range(12)})
    pyarrow.parquet.write_table(
        columns, folder / "table.parquet", row_group_size=100_000, use_dictionary=False
    )


def packages(folder: Path, _: Scaled) -> None:
    for name in ("numpy", "numpy.libs"):
        if (source := Path(np.__file__).parents[1] / name).exists():
            shutil.copytree(source, folder / name, ignore=shutil.ignore_patterns("tests"))


def sources(folder: Path, scaled: Scaled) -> None:
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[: scaled(150)]:
        shutil.copy(path, folder)


# ---------------------------------------------------------------- reads


def _read(path: Path) -> int:
    checksum = 0
    with open(path, "rb", buffering=0) as file:
        while piece := file.read(MIB):
            checksum = zlib.crc32(piece[:64], checksum)
    return checksum


def _read_together(paths: Sequence[Path], readers: int = READERS) -> list[int]:
    with ThreadPoolExecutor(readers) as pool:
        return list(pool.map(_read, paths))


def shuffled(folder: Path) -> list[Path]:
    """Return the files in a random order, which is the same each time."""
    paths = sorted(folder.iterdir())
    return random.Random(1).sample(paths, len(paths))


def stream(folder: Path, _: int) -> object:
    return _read(folder / MODEL)


def tensors(folder: Path, _: int) -> object:
    """Read the tensors in the order of the model, which is not that of the file."""
    with safetensors.safe_open(folder / MODEL, "np") as file:
        return [float(file.get_tensor(name)[-1, -1]) for name in _layers(len(file.keys()))]


def epoch(folder: Path, _: int) -> object:
    return _read_together(shuffled(folder))


def many_loaders(folder: Path, count: int) -> object:
    return _read_together(shuffled(folder)[:count], LOADERS)


def in_order(folder: Path, count: int) -> object:
    return [_read(path) for path in sorted(folder.iterdir())[:count]]


def at_random(folder: Path, count: int) -> object:
    return [_read(path) for path in shuffled(folder)[:count]]


def windows(folder: Path, count: int) -> object:
    with (
        open(folder / MODEL, "rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as view,
    ):
        offsets = random.Random(1).sample(range(len(view) - 8192), count)
        return [zlib.crc32(view[at : at + 8192]) for at in offsets]


def two_columns(folder: Path, _: int) -> object:
    import pyarrow.parquet

    found = pyarrow.parquet.read_table(folder / "table.parquet", columns=["c1", "c7"])
    return found["c7"].to_numpy().sum()


def import_numpy(folder: Path, _: int) -> object:
    command = [sys.executable, "-SBc", "import numpy.random, numpy.linalg"]
    return subprocess.check_output(command, env={"PYTHONPATH": str(folder)})


# ---------------------------------------------------------------- writes


def checkpoint(_: Path, out: Path, size_mib: int) -> None:
    block = os.urandom(4 * MIB)
    with open(out / "checkpoint", "wb") as file:
        file.writelines(block[: left * MIB] for left in range(size_mib, 0, -4))
        file.flush()
        os.fsync(file.fileno())


def copy(folder: Path, out: Path, _: int) -> None:
    subprocess.run(["cp", "-r", folder, out], check=True)


def log(_: Path, out: Path, count: int) -> None:
    for step in range(count):
        with open(out / "metrics.jsonl", "a") as file:
            file.write(json.dumps({"step": step, "note": "x" * 200}) + "\n")


def database(_: Path, out: Path, count: int) -> None:
    with closing(sqlite3.connect(out / "runs.db", isolation_level=None)) as runs:
        runs.execute("CREATE TABLE metrics (step, loss)")
        for step in range(count):
            runs.execute("INSERT INTO metrics VALUES (?, 0.5)", (step,))
