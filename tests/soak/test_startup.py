"""The soak's changes to its processes, which depend on private names."""

import os
import subprocess
import sys
from pathlib import Path

from tests.soak.startup import sitecustomize

PROGRAM = """
import importlib, signal, sitecustomize
for module, names in sitecustomize.SMALL.items():
    for name, new in names.items():
        found = getattr(importlib.import_module(module), name)
        assert callable(new) or found == new, name
signal.raise_signal(sitecustomize.LEAK_SIGNAL)
assert len(sitecustomize.leaked) == 1
"""


def test_a_process_has_small_caches_and_leaks_on_request():
    environment = os.environ | {"PYTHONPATH": str(Path(sitecustomize.__file__).parent)}
    subprocess.run([sys.executable, "-c", PROGRAM], env=environment, check=True)
