"""The folders of one user, as in the XDG Base Directory Specification."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, Literal

from nokv.errors import ConfigError

_USUAL: Final = {
    "XDG_CACHE_HOME": ".cache",
    "XDG_CONFIG_HOME": ".config",
    "XDG_DATA_HOME": ".local/share",
}


def home() -> Path:
    """Return the user's home directory.

    Raises:
        ConfigError: this user has none, as in some containers.
    """
    try:
        return Path.home()
    except RuntimeError:
        message = "this user has no home directory"
        raise ConfigError(message, hint="set HOME to a directory") from None


def user_folder(variable: Literal["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"]) -> Path:
    """Return the folder `nokv` in the folder that a variable names, or in the usual one.

    Raises:
        ConfigError: the variable is not set, and this user has no home directory.
    """
    named = os.environ.get(variable, "")
    # The specification says to ignore relative paths.
    base = Path(named) if named.startswith("/") else home() / _USUAL[variable]
    return base / "nokv"
