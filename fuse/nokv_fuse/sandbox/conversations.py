"""The folders of a kept home that each copy has for itself.

All copies have the original's path, so an agent could not distinguish their conversations.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from nokv.client import AsyncClient
from nokv.client.inner import Run
from nokv.errors import NokvError, NotFound
from nokv_fuse.sandbox.home import KeptHome

STORE: Final = Path(".conversations")
"""Has the folders of all copies. A sandbox sees only a folder of its own there."""

KNOWN: Final = (
    *(".codex/sessions", ".codex/archived_sessions"),
    *(".gemini/tmp", ".gemini/history"),
    ".claude/projects",
)
DATABASES: Final = {"CODEX_SQLITE_HOME": STORE, "OPENCODE_DB": STORE / "opencode.db"}
"""These are beside the login by default, so a variable moves them."""


def parse_folder(text: str) -> str:
    """Return a value of `--conversations` as a path from the home, or raise ValueError."""
    home = os.path.expanduser("~")  # noqa: PTH111 - never raises
    path = Path(home, re.sub(r"^(~|\$HOME|\$\{HOME\})/", "", text))
    if Path(home) not in path.parents or ".." in path.parts or re.search(r"[$\0]|^~$", text):
        raise ValueError(f"expected a folder in the home, such as ~/.agent/sessions, got {text!r}")
    return str(path.relative_to(home))


def source_of(copy: Path, folder: Path) -> Path:
    """Return where a folder of the home is stored. No such place is inside another one."""
    return copy / quote(bytes(folder), safe="")


async def place_of(fs: AsyncClient, run: Run, home: KeptHome) -> Path:
    """Return the place of a copy's folders, and remove those of the owner's ended copies."""
    above, own = STORE / f"{fs.core.volume.volume}-{run.owner}", _label(run)
    owner, slash, _ = run.name.rpartition("/")
    ended = set()
    with suppress(NokvError):  # a shard does not answer, so a later start removes them
        for label in set(home.names(above)) - {own}:
            with suppress(NotFound):
                if _label(await fs.runs.get(owner + slash + label.partition("@")[0])) == label:
                    continue
            ended.add(label)
        # A copy in the trash keeps its snapshot under another name, and can return.
        times = {str(one.created_wall_ns) for one in await fs.snapshots.list()} if ended else ()
        for label in ended:
            if label.partition("@")[2] not in times:
                home.remove(above / label)
    return above / own


def _label(run: Run) -> str:
    """Return a name that no later copy has."""
    return f"{run.name.rpartition('/')[2]}@{run.created_ns}"
