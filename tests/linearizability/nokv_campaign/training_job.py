"""A job of the workload `checkpoints`: a coordinator and its ranks, which die at random moments.

`python -m nokv_campaign.training_job CLUSTER SEED` answers each line of its input with a pair in
JSON: `ok` or the kind of an error, and a text. It loads for an empty line, and saves any other.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import random
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, BinaryIO, Final

import nokv
from nokv.client.pieces.read import Piece, read_pieces
from nokv.client.pieces.write import SHARED_BYTES_MIN, write_pieces
from nokv.client.sync import Client
from nokv.client.training.checkpoints import step_path
from nokv.errors import InvalidArgument, NokvError, NotFound
from nokv_campaign.record import BROKEN

RUN: Final = "/checkpoints/run"
RANKS: Final = 2
KEEP: Final = 2
TTL_S: Final = 8.0
FROZEN_STEPS: Final = 8
"""A frozen piece remains the same for so many steps."""
DYING: Final = 0.04
"""The chance that a process is killed during one phase of a save."""
SHARED: Final = "shared"
"""The answer to a save in which a rank has reused its frozen piece."""
OVERTAKEN: Final = "overtaken"
"""The error of a save that had no effect, because another job has saved a later step."""
CONFIG: Final = nokv.ClientConfig(deadline_s=10.0, store_deadline_s=40.0, session_ttl_s=TTL_S)


def _pieces(value: str, step: int, rank: int) -> dict[str, bytes]:
    sizes = {f"frozen {step // FROZEN_STEPS} {rank}": SHARED_BYTES_MIN, f"{value} {rank}": 20_000}
    return {key: random.Random(key).randbytes(size) for key, size in sizes.items()}


def _perhaps_die(rng: random.Random) -> None:
    if rng.random() < DYING:
        threading.Timer(10 ** rng.uniform(-3, -0.3), os.kill, (os.getpid(), signal.SIGKILL)).start()


@contextmanager
def _ending_at_errors(report: Callable[[NokvError], None]) -> Iterator[None]:
    """Report an error that a fault can cause. A traceback would count as a violation."""
    with suppress(EOFError, ConnectionError):  # Another process of the job has ended.
        try:
            yield
        except NokvError as error:
            report(error)


def _answer(kind: str, text: str) -> None:
    print(json.dumps([kind, text]), flush=True)


def _answer_error(error: NokvError) -> None:
    _answer(type(error).__name__, str(error))


def _receive(rank: Connection) -> Any:
    if isinstance(answer := rank.recv(), NokvError):
        raise answer
    return answer


def _rank(cluster: str, rank: int, pipe: Connection, rng: random.Random) -> None:
    """Write one file for each request. An error ends the rank, and so the job."""

    def write(pieces: dict[str, bytes], key: str, file: BinaryIO) -> None:
        file.write(pieces.pop(key))

    def report(error: NokvError) -> None:
        pipe.send(error)
        pipe.recv()  # Otherwise the coordinator could not send its request, and miss the error.

    with _ending_at_errors(report), nokv.connect_sync(cluster, config=CONFIG) as fs:
        while True:
            path, value, step = pipe.recv()
            _perhaps_die(rng)
            unwritten, earlier = _pieces(value, step, rank), f"{step_path(RUN, step - 1)}/{rank}"
            writers = {key: partial(write, unwritten, key) for key in unwritten}
            places = write_pieces(fs, f"{path}/{rank}", writers.items(), [earlier])
            pipe.send((places, bool(unwritten)))


def _save(fs: Client, ranks: list[Connection], value: str, rng: random.Random) -> tuple[str, str]:
    """Save the next step. After an error, the draft expires when the job has ended."""
    _perhaps_die(rng)
    step = max(fs.checkpoints.steps(RUN), default=0) + 1
    draft = fs.checkpoints.begin(RUN, step, ttl_s=TTL_S)
    for rank in ranks:
        rank.send((draft.path, value, step))
    places, shared = zip(*map(_receive, ranks), strict=True)
    fs.write_bytes(f"{draft.path}/index", json.dumps([value, places]).encode())
    _perhaps_die(rng)
    try:
        fs.checkpoints.commit(draft, keep=KEEP)
    except NokvError as error:
        fs.drafts.discard(draft)
        return OVERTAKEN if isinstance(error, InvalidArgument) else type(error).__name__, str(error)
    return "ok", SHARED if any(shared) else ""


def load(fs: Client) -> str:
    """Return the value of the latest checkpoint, or what is wrong with it; empty without one."""
    if len(steps := fs.checkpoints.steps(RUN)) > KEEP:
        return f"too many steps: {steps}"
    if (held := fs.checkpoints.hold(RUN)) is None:
        return ""
    found: dict[Piece, bytes] = {}
    try:
        view = fs.at(held.snapshot)
        value, places = json.loads(view.read_bytes(f"{held.path}/index"))
        expected = {
            Piece(f"{held.path}/{rank}", *places[rank][key]): data
            for rank in range(RANKS)
            for key, data in _pieces(value, held.step, rank).items()
        }
        read_pieces(view, expected, lambda piece, file: found.setdefault(piece, file.read()))
    except (NotFound, *BROKEN) as error:
        return f"step {held.step} is incomplete: {error}"
    finally:
        fs.checkpoints.release(held)
    return str(value) if found == expected else f"{value} with wrong bytes"


def main() -> None:
    """Start the ranks, and answer requests until the input ends or a rank has died."""
    cluster, seed = sys.argv[1:]
    ranks: list[Connection] = []
    for rank in range(RANKS):
        here, there = multiprocessing.Pipe()
        ranks.append(here)
        if not os.fork():
            for inherited in ranks:
                inherited.close()
            os.dup2(2, 1)  # The output must end when the coordinator dies.
            _rank(cluster, rank, there, random.Random(f"{seed} {rank}"))
            return
        there.close()
    rng = random.Random(seed)
    with _ending_at_errors(_answer_error), nokv.connect_sync(cluster, config=CONFIG) as fs:
        for value in map(str.strip, sys.stdin):
            answer = _save(fs, ranks, value, rng) if value else ("ok", load(fs))
            _answer(*answer)


if __name__ == "__main__":
    main()
