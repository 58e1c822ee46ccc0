"""Train a small language model on the text files of a directory, and resume after any kill.

torchrun --standalone --nproc-per-node 2 train.py /texts/python /runs/first
"""

import argparse
import os
import random
import signal

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import nokv.torch

WINDOW = 64  # bytes of text in one sample
BATCH = 12  # samples of all ranks together
WIDTH = 64


class Model(nn.Module):
    """A transformer that predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(256, WIDTH)
        self.positions = nn.Embedding(WINDOW, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Return the loss of a batch."""
        mask = nn.Transformer.generate_square_subsequent_mask(WINDOW)
        hidden = self.layers(self.tokens(text[:, :-1]) + self.positions.weight, mask)
        return nn.functional.cross_entropy(self.head(hidden).transpose(1, 2), text[:, 1:])


def batch(
    data: nokv.torch.Dataset, files: range, seed: int, share: slice = slice(None)
) -> torch.Tensor:
    """Return samples that depend only on the seed, so that any number of ranks sees the same."""
    rng, rows = random.Random(seed), []
    for index, where in [(rng.choice(files), rng.random()) for _ in range(BATCH)][share]:
        text = data[index].data.ljust(WINDOW + 1)
        start = int(where * (len(text) - WINDOW))
        rows.append(list(text[start : start + WINDOW + 1]))
    return torch.tensor(rows)


def train(options: argparse.Namespace) -> None:
    """Train from the latest checkpoint on."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = fully_shard(Model(), mesh=init_device_mesh("cpu", (ranks,)))
    optimizer = torch.optim.AdamW(model.parameters(), options.rate)

    data = nokv.torch.Dataset(options.data)
    run = nokv.torch.Checkpoints(options.run, keep=3, keep_best="val_loss")
    state = {"model": model, "optimizer": optimizer, "data": data}
    done = run.load(state) or 0

    if len(data) < 2:
        raise SystemExit(f"{options.data} must have at least two files")
    if rank == 0:
        print(f"{ranks} ranks start after step {done}, with {len(data)} files", flush=True)
    held_out = max(1, len(data) // 10)
    for step in range(done + 1, options.steps + 1):
        model(batch(data, range(held_out, len(data)), step, slice(rank, None, ranks))).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 10 == 0:
            with torch.no_grad():
                loss = model(batch(data, range(held_out), 0)).item()
            model.reshard()
            if step == options.die_at and rank == ranks - 1:
                os.kill(os.getpid(), signal.SIGKILL)
            path = run.save(state, step, fields={"val_loss": round(loss, 3)})
            if rank == 0:
                print(f"saved {path}, val_loss {loss:.3f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", help="a directory of text files in NoKV")
    parser.add_argument("run", help="the directory for the checkpoints")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--rate", type=float, default=0.01, help="the learning rate")
    parser.add_argument("--die-at", type=int, metavar="STEP", help="kill a rank at this save")
    arguments = parser.parse_args()
    dist.init_process_group("gloo")
    train(arguments)
    dist.destroy_process_group()
