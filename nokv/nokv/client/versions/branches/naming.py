"""The names of a copy with a branch, and the record of that branch outside the copy's files."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from nokv.client.versions.checkouts.scan import check_checkout
from nokv.client.versions.git.own_repository import OwnRepository
from nokv.errors import AlreadyExists, InvalidArgument, NotSupported

_PREFIX: Final = "branch "
"""Begins the message of the snapshot with which such a copy began."""


def copy_name(branch: str) -> str:
    """Return the name of the copy for a branch. Elsewhere a slash names an owner."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", branch).strip("._-")[:50] or "branch"


def message_for(branch: str) -> str:
    """Return the message of a copy's first snapshot."""
    return _PREFIX + branch if branch else ""


def branch_in(message: str) -> str:
    """Return the branch in that message; nothing for a copy that began on its owner's branch."""
    return message.removeprefix(_PREFIX) if message.startswith(_PREFIX) else ""


def check_new(top: Path, branch: str) -> None:
    """Raise unless `git branch` could create a branch in a checkout. It blocks."""
    check_checkout(top)
    repository = OwnRepository(top)
    owned, ref = repository.refs(), os.fsencode(f"refs/heads/{branch}")
    try:
        # The output differs for a shorthand such as @{-1}.
        checked = repository.run("check-ref-format", "--branch", branch).strip()
    except NotSupported, ValueError:
        checked = b""
    if checked != os.fsencode(branch) or not branch.isprintable():
        raise InvalidArgument("{!r} is not a valid name for a branch", branch)
    for name in owned:  # no ref can be the folder of another one
        if (name + b"/").startswith(ref + b"/") or ref.startswith(name + b"/"):
            taken = os.fsdecode(name.removeprefix(b"refs/heads/"))
            raise AlreadyExists("you have a branch named {}", taken, hint="choose another name")
