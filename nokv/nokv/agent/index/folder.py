"""Where indexes lie on this machine, and the user's rules for reading files."""

from __future__ import annotations

import hashlib
import json
import os
import time
from pathlib import Path
from typing import Final

from nokv.agent.index.fields.formats import Rules, check_rules
from nokv.agent.index.index import delete
from nokv.client.inner import Components, Core
from nokv.errors import ConfigError, InvalidArgument
from nokv.settings.user_folders import user_folder

UNUSED_S: Final = 30 * 86_400
"""An index that was not used for so long is deleted."""


def folder() -> Path:
    """Return the folder of all indexes of this user."""
    return user_folder("XDG_CACHE_HOME") / "index"


def database(core: Core, root: Components) -> Path:
    """Return the database for a directory, as this caller sees it.

    A restored volume repeats the versions after its backup, so the owner epoch is part of the name.
    """
    volume, who = core.volume, core.caller
    owner = volume.volume, volume.owner_epoch, who.uid, who.gid, sorted(who.groups)
    token = (who.token,) if who.token else ()
    name = hashlib.sha256(repr((*owner, *token, core.root, root)).encode()).hexdigest()[:24]
    return folder() / f"{name}.sqlite"


def delete_unused() -> None:
    """Delete the indexes that nobody asked for a long time."""
    for lock in folder().glob("*.lock"):
        if lock.stat().st_mtime < time.time() - UNUSED_S:
            delete(lock.with_suffix(""))
            lock.unlink(missing_ok=True)


# ---------------------------------------------------------------- rules


def _rules_path() -> Path:
    return user_folder("XDG_CONFIG_HOME") / "index.json"


def load_rules() -> Rules:
    """Return the user's rules.

    Raises:
        ConfigError: the file is damaged.
    """
    path = _rules_path()
    try:
        found = [
            (str(pattern), str(name)) for pattern, name in json.loads(path.read_text()).items()
        ]
        check_rules(found)
    except FileNotFoundError:
        return []
    except (ValueError, AttributeError, InvalidArgument) as error:
        message = f"{path}: {error}"
        raise ConfigError(message, hint='it looks like {"*.conf": "toml"}') from None
    return found


def save_rules(rules: Rules) -> None:
    """Replace the user's rules."""
    check_rules(rules)
    path = _rules_path()
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_name(f"{path.name}.{os.getpid()}")
    new.write_text(json.dumps(dict(rules), indent=2) + "\n")
    new.replace(path)
