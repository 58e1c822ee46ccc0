"""Lightning in the processes of `on_ranks`."""

import os

from lightning.pytorch.plugins.environments import TorchElasticEnvironment


def machines(*plugins):
    """Return the options of a trainer for which each rank is a machine."""
    count = int(os.environ.get("WORLD_SIZE", "1"))
    if count > 1:
        os.environ["GROUP_RANK"] = os.environ["RANK"]
        plugins = (*plugins, TorchElasticEnvironment())
    options = {"accelerator": "cpu", "devices": 1, "num_nodes": count, "plugins": list(plugins)}
    return options | {"logger": False, "enable_model_summary": False}
