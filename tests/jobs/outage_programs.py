"""The programs of `test_outages.py`: `python outage_programs.py NAME FOLDER RANK`.

Each prints its number of finished steps, and finally a digest of the data that it has read. It
works until its input has a number, and it has finished at least so many steps.
"""

import hashlib
import itertools
import random
import select
import sqlite3
import sys
from contextlib import closing
from math import inf

import numpy as np

RANKS = 4
TABLE = 256, 125
"""The shape of the memmap. A row has 1,000 bytes, so all ranks share each page."""
PACE_S = 0.2
"""Limits the rate of steps, so that the programs leave processor time to the cluster."""

digest, wanted = hashlib.sha256(), inf


def proceed(done):
    """Report the finished steps, and return whether the program needs more."""
    global wanted  # noqa: PLW0603
    print(done, flush=True)
    if wanted == inf and select.select([sys.stdin], [], [], PACE_S)[0]:
        wanted = int(input())
    return done < wanted


def steps():
    return itertools.takewhile(proceed, itertools.count())


def values(seed, shape):
    return np.random.default_rng(seed).integers(1, 1 << 40, shape)


def prepare(folder, _):
    import datasets

    np.memmap(f"{folder}/table", np.int64, "w+", shape=TABLE).flush()
    datasets.Dataset.from_dict({"x": values(0, 20_000)}).save_to_disk(f"{folder}/dataset")


def write_frames(folder, _):
    import h5py

    with h5py.File(f"{folder}/frames.h5", "w", libver="latest") as file:
        layout = {"maxshape": (None, 1000), "chunks": (3, 1000)}
        frames = file.create_dataset("frames", (0, 1000), np.int64, **layout)
        file.swmr_mode = True
        for step in steps():
            frames.resize(step + 1, axis=0)
            frames[step] = values(step, 1000)
            frames.flush()


def follow_frames(folder, _):
    import h5py

    with h5py.File(f"{folder}/frames.h5", "r", libver="latest", swmr=True) as file:
        frames, seen = file["frames"], 0
        while proceed(seen):
            frames.refresh()
            for frame in frames[seen:]:
                assert (frame == values(seen, 1000)).all(), f"frame {seen} is {frame[:3]}"
                digest.update(frame)
                seen += 1


def commit_rows(folder, rank):
    with closing(sqlite3.connect(f"{folder}/{rank}.db")) as database:
        mode = ("delete", "wal")[rank]
        assert database.execute(f"PRAGMA journal_mode = {mode}").fetchone() == (mode,)
        database.execute("CREATE TABLE rows (step INTEGER PRIMARY KEY, uses, data)")
        for step in steps():
            database.commit()  # here, so that each fault meets an open transaction
            rng = random.Random(step)
            database.execute("INSERT INTO rows VALUES (?, 0, ?)", (step, rng.randbytes(20_000)))
            database.execute("UPDATE rows SET uses = uses + 1 WHERE step = ?", (step // 2,))
        database.commit()


def fill_table(folder, rank):
    table = np.memmap(f"{folder}/table", np.int64, "r+", shape=TABLE)
    own = table[rank::RANKS]
    for step in steps():
        table.flush()  # here, so that each fault meets dirty pages
        own += values((rank, step), own.shape)  # a sum, so that no later step repairs a loss
    table.flush()
    digest.update(own.tobytes())


def shift(batch, step):
    return {"x": batch["x"] + step}


def map_dataset(folder, _):
    """Build the same cache files as the other ranks. A late rank loads them, and catches up."""
    import datasets

    dataset = datasets.load_from_disk(f"{folder}/dataset").with_format("numpy")
    for step in steps():
        mapped = dataset.map(shift, batched=True, batch_size=5000, fn_kwargs={"step": step})
        assert mapped.cache_files[0]["filename"].startswith(f"{folder}/dataset/cache-")
        digest.update(mapped[:]["x"])


def show_files(folder, _):
    """Print a digest of each result."""
    import h5py

    def show(name, data):
        print(name, len(data), hashlib.sha256(data).hexdigest())

    with h5py.File(f"{folder}/frames.h5") as file:
        show("frames", file["frames"][:].tobytes())
    for rank in 0, 1:
        with closing(sqlite3.connect(f"{folder}/{rank}.db")) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            show(f"{rank}.db", "\n".join(database.iterdump()).encode())
    show("table", np.fromfile(f"{folder}/table", np.int64).tobytes())


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2], int(sys.argv[3]))
    print(digest.hexdigest())
