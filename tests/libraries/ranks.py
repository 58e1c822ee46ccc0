"""Run a function as the ranks of a job."""

import multiprocessing
import os
import signal
import tempfile
import traceback

import torch._dynamo  # noqa: F401 - once, instead of in each rank
import torch.distributed as dist

KILLED = "killed"
WAIT_S = 100


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def on_ranks(count, work, *, before=lambda _: None, timeout=None):
    """Return the result or error of `work(rank)` in each process, or KILLED.

    All processes remain until the last one is done, so none notices a failure by another's exit.
    """

    def main(rank, pipe):
        try:
            place = {"RANK": rank, "LOCAL_RANK": 0, "WORLD_SIZE": count, "LOCAL_WORLD_SIZE": 1}
            before(rank)
            if count > 1:
                os.environ.update({name: str(value) for name, value in place.items()})
                os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
                dist.init_process_group("gloo", f"file://{folder}/g", timeout, count, rank)
            pipe.send(work(rank))
        except BaseException as error:  # noqa: BLE001 - the test judges it
            traceback.print_exc()
            pipe.send(error)
            pipe.poll(WAIT_S)
        pipe.poll(WAIT_S)

    def result(pipe):
        assert pipe.poll(WAIT_S), "a rank hangs"
        try:
            return pipe.recv()
        except EOFError:
            return KILLED

    fork, ranks = multiprocessing.get_context("fork"), {}
    with tempfile.TemporaryDirectory() as folder:
        try:
            for rank in range(count):
                ours, theirs = fork.Pipe()
                ranks[ours] = fork.Process(target=main, args=(rank, theirs))
                ranks[ours].start()
                theirs.close()
            return [result(pipe) for pipe in ranks]
        finally:
            for process in ranks.values():
                process.kill()
                process.join()
