"""Lightning in the processes of `on_ranks`."""

import operator
import os

import pytest
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning_utilities import compare_version

needs_recent = pytest.mark.xfail(
    compare_version("lightning", operator.lt, "2.5.6"), reason="Lightning is too old", run=False
)


def machines(*plugins):
    """Return the options of a trainer for which each rank is a machine."""
    count = int(os.environ.get("WORLD_SIZE", "1"))
    if count > 1:
        os.environ["GROUP_RANK"] = os.environ["RANK"]
        plugins = (*plugins, TorchElasticEnvironment())
    options = {"accelerator": "cpu", "devices": 1, "num_nodes": count, "plugins": list(plugins)}
    return options | {"logger": False, "enable_model_summary": False}
