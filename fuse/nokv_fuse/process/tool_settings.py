"""The variables with which git and pnpm treat a copy as they treat its original."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

STORE_VARIABLES: Final = ("npm_config_store_dir", "pnpm_config_store_dir")
"""Up to pnpm 10, and from pnpm 11 on."""
RECORD_BYTES_MAX: Final = 16 * 1024 * 1024

_RECORDED: Final = re.compile(r"""(?m)^\s*"?storeDir"?: ['"]?(/[^\0\n]*)/v\d+['"]?,?$""")
_CONFIGURED: Final = re.compile(r"(?m)^\s*(store-dir|storeDir)\b")


def tool_variables(given: Mapping[str, str], store: Path | None) -> dict[str, str]:
    """Return the variables to add to those of a command. `store` is that of `pnpm_store`."""
    # A monitor of files watches the original. Older git would take `false` for a hook's name.
    parameters = f"{given.get('GIT_CONFIG_PARAMETERS', '')} 'core.fsmonitor='"
    found = {"GIT_CONFIG_PARAMETERS": parameters.lstrip()}
    if store and not any(name.lower() in STORE_VARIABLES for name in given):
        found |= dict.fromkeys(STORE_VARIABLES, str(store))
    return found


def pnpm_store(checkout: str) -> Path | None:
    """Return the store that pnpm uses in the original; None if it needs no help to find it.

    A copy is another filesystem. So pnpm would begin a new store inside it, and refuse the copied
    `node_modules`. This looks at and above the present directory, and one level into a checkout.
    """
    here = Path.cwd()
    folders = [here, *here.parents]
    if checkout:
        folders = [one for one in folders if one.is_relative_to(checkout)] or [Path(checkout)]
        folders += sorted(one.parent for one in Path(checkout).glob("*/pnpm-lock.yaml"))
    for folder in folders:
        if found := _RECORDED.search(_text(folder / "node_modules/.modules.yaml")):
            return Path(found[1])
    projects = [one for one in folders if os.path.lexists(one / "pnpm-lock.yaml")]
    return _default_store(projects[0]) if checkout and projects else None


def _default_store(project: Path) -> Path | None:
    home = Path(os.path.expanduser("~"))  # noqa: PTH111 - never raises
    config = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config", "pnpm")
    files = [project / ".npmrc", project / "pnpm-workspace.yaml"]
    files += [home / ".npmrc", config / "rc", config / "config.yaml"]
    if any(_CONFIGURED.search(_text(one)) for one in files):
        return None
    data = Path(os.environ.get("XDG_DATA_HOME") or home / ".local/share")
    return Path(os.environ.get("PNPM_HOME") or data / "pnpm", "store")


def _text(path: Path) -> str:
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return os.fsdecode(file.read(RECORD_BYTES_MAX))
    return ""
