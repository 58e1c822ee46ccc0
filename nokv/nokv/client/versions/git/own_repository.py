"""Run the user's own git in the user's own working tree. Never give it a private copy."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from nokv.client.versions.git.asking import SYSTEM_PATH
from nokv.errors import NotSupported

_SETTINGS: Final = (
    *("-c", "core.fsmonitor=false", "-c", f"core.hooksPath={os.devnull}"),
    *("-c", "core.splitIndex=false", "-c", "core.untrackedCache=false", "-c", "index.sparse=false"),
)
"""They keep git from starting a server or a hook, and from writing files beside the index."""

_PLACES: Final = ("GIT_DIR", "GIT_WORK_TREE", "GIT_COMMON_DIR", "GIT_INDEX_FILE")
"""Hooks inherit these, and they would lead to another repository."""


class OwnRepository:
    """The repository of the working tree `top`. Nothing in it changes. The methods block.

    They raise NotSupported if git is missing or fails. `index` replaces the repository's own.
    """

    def __init__(self, top: Path, index: Path | None = None) -> None:
        self.top = top
        self._variables = {name: text for name, text in os.environ.items() if name not in _PLACES}
        self._variables["GIT_OPTIONAL_LOCKS"] = "0"
        if index is not None:
            self._variables["GIT_INDEX_FILE"] = str(index)

    def run(self, *words: str | bytes, given: bytes = b"", into: BinaryIO | None = None) -> bytes:
        """Return the output of a command, or write it into a file. It reads `given`."""
        if (git := shutil.which("git", path=SYSTEM_PATH)) is None:
            raise NotSupported(f"git is not in {SYSTEM_PATH}", hint="install the package git")
        done = subprocess.run(
            [git, "-C", self.top, *_SETTINGS, *words],
            input=given,
            stdout=into or subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=self._variables,
            check=False,
        )
        if done.returncode:
            reason = os.fsdecode(done.stderr).strip().partition("\n")[0]
            message = "git {} has failed in {}: {}"
            raise NotSupported(message, os.fsdecode(words[0]), str(self.top), reason)
        return done.stdout or b""

    def paths(self, *words: str) -> list[bytes]:
        """Return the entries that a command with `-z` lists."""
        return self.run(*words, "-z").split(b"\0")[:-1]

    def head(self) -> bytes:
        """Return the id of the present commit; nothing before the first one."""
        return self.run("rev-list", "--max-count=1", "--ignore-missing", "HEAD", "--").strip()

    def refs(self) -> dict[bytes, bytes]:
        """Return the ids of the branches, tags and remote refs that are not symbolic."""
        form = "--format=%(refname) %(objectname) %(symref)"
        listed = self.run("for-each-ref", form, "refs/heads", "refs/tags", "refs/remotes")
        rows = [line.split() for line in listed.splitlines()]
        return {row[0]: row[1] for row in rows if len(row) == 2}

    def uncommitted(self) -> list[bytes]:
        """Return the changed and the untracked paths. A folder with only new files counts once."""
        lines = self.paths("status", "--porcelain", "--no-renames", "--untracked-files=normal")
        return sorted({line[3:] for line in lines})

    def upstream(self) -> str:
        """Return where the present branch pushes to, such as `origin/main`; or nothing."""
        with suppress(NotSupported):
            return os.fsdecode(self.run("rev-parse", "--abbrev-ref", "@{upstream}").strip())
        return ""
