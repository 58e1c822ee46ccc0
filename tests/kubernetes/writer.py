"""Runs in a pod: `write DIR` writes numbered records, and `check DIR COUNT` reads them.

Each record is a file that is renamed into place, and a block of one file that stays open. The
writer prints a number after its record was synced. After an error it opens the file again and
repeats only the present record.
"""

import errno
import os
import random
import sys
import time
from contextlib import suppress
from pathlib import Path

BLOCK = 5000
PAUSE_S = 0.2


def record(number):
    return random.Random(number).randbytes(BLOCK * (1 + number % 40))


def store(folder, log, number):
    data = record(number)
    assert os.pwrite(log, data[:BLOCK], number * BLOCK) == BLOCK
    time.sleep(PAUSE_S)  # so most faults meet bytes that are not stored yet
    with (folder / "next").open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    (folder / "next").rename(folder / str(number))
    os.fsync(log)
    directory = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def write(folder):
    number = 0
    while True:
        log = None
        try:
            log = os.open(folder / "log", os.O_WRONLY | os.O_CREAT)
            while True:
                store(folder, log, number)
                number += 1
                print(number, flush=True)
        except OSError as error:
            print(errno.errorcode[error.errno], flush=True)
            if log is not None:
                with suppress(OSError):
                    os.close(log)
            time.sleep(PAUSE_S)


def check(folder, count):
    with (folder / "log").open("rb") as log:
        for number in range(int(count)):
            assert (folder / str(number)).read_bytes() == record(number), f"file {number}"
            assert log.read(BLOCK) == record(number)[:BLOCK], f"block {number}"


if __name__ == "__main__":
    {"write": write, "check": check}[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
