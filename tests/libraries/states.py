"""Small parts of a training state, and a form in which they compare exactly."""

import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, init_device_mesh


class Box:
    """An object whose `state_dict` is any value."""

    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return self.value

    def load_state_dict(self, value):
        self.value = value


def net(seed, width=8):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.Linear(width, 8))


def sharded(model):
    def average(_, __, output):
        output.register_hook(lambda gradient: gradient / count)

    count = torch.distributed.get_world_size()
    if torch.__version__ < "2.8":  # its gloo adds the gradients up
        model.register_forward_hook(average)
    return fully_shard(model, mesh=init_device_mesh("cpu", (count,)))


def train(model, optimizer, scheduler=None):
    """Make two steps, and return the loss after the first."""

    def closure():
        optimizer.zero_grad()
        (
            loss := model(torch.eye(8, dtype=next(model.parameters()).dtype)).square().sum()
        ).backward()
        return loss

    for _ in range(2):
        loss = optimizer.step(closure)
        if scheduler:
            scheduler.step()
    return loss.item()


def shown(value):
    """Return a value with its types and the order of its keys."""
    if isinstance(value, DTensor):
        return str(value.placements), shown(value.to_local())
    if isinstance(value, torch.Tensor):
        parts = [value.codes, value.scale] if hasattr(value, "codes") else [value]
        return [(str(one.dtype), [*one.shape], one.tolist()) for one in parts]
    if hasattr(value, "state_dict") or hasattr(value, "value"):
        return ["object", shown(value.value if hasattr(value, "value") else value.state_dict())]
    if isinstance(value, dict):
        return type(value), [(key, shown(one)) for key, one in value.items()]
    return type(value), [*map(shown, value)] if isinstance(value, list | tuple) else value
