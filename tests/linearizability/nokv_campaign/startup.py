"""Runs first in each node, client and mount of a run, as a copy with the name `sitecustomize`.

It installs the hooks that were copied beside it. A node may run a released build, so they import
nothing from `nokv_campaign`.
"""

import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path


def _install_hooks() -> None:
    folder = Path(__file__).parent
    for hook in sorted(folder.glob("*.py")):
        if hook.stem != __name__:
            import_module(hook.stem).install()
    hidden = PathFinder.find_spec(__name__, [one for one in sys.path if one != str(folder)])
    if hidden and hidden.loader:
        hidden.loader.exec_module(module_from_spec(hidden))


if __name__ == "sitecustomize":
    _install_hooks()
