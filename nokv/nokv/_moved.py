"""Keeps the import paths of released modules that have moved."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "nokv.default_cache": "nokv.objects.cache.default_place",
    "nokv.default_cluster": "nokv.settings.default_cluster",
    "nokv.mounts": "nokv.host.mounts",
    "nokv.parent_death": "nokv.host.parent_death",
    "nokv.toml_file": "nokv.settings.toml_file",
    "nokv.user_folders": "nokv.settings.user_folders",
    "nokv.variables": "nokv.settings.variables",
    "nokv.watchers": "nokv.client.files.watchers",
}


class MovedModules:
    """A finder and loader for `sys.meta_path`. Both paths lead to the same module."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Return a spec for an old path."""
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, _: ModuleSpec) -> None:
        """Let Python create an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Import the module from its new path."""
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
