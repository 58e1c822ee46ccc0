"""Ask the user's own git for its settings. `git config` runs no hook, filter or other program."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.reserved import checkout_at

SYSTEM_PATH: Final = "/usr/local/bin:/usr/bin:/bin"
"""PATH may lead to files that a confined command wrote."""
ANSWER_S: Final = 30.0

Settings = dict[bytes, bytes]
"""By names such as `core.excludesfile`."""


def ask_git(top: Path | None, *, with_repository: bool = True) -> Settings | None:
    """Return the settings in a working tree, or outside of any; None if git is not installed.

    Without `with_repository`, the repository only decides the conditions of `includeIf`.

    Raises:
        ValueError: git refuses its files, or does not answer.
    """
    if (git := shutil.which("git", path=SYSTEM_PATH)) is None:
        return None
    place = ["-C", str(top), "--git-dir=.git"] if top else [f"--git-dir={os.devnull}"]
    variables = dict(os.environ)
    for other in "GIT_CONFIG", "GIT_COMMON_DIR":  # they would replace the files that git reads
        variables.pop(other, None)
    try:
        done = subprocess.run(
            [git, *place, "config", "--null", "--show-scope", "--list"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=variables,
            timeout=ANSWER_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ValueError(f"git config did not answer within {ANSWER_S:g} s") from None
    if done.returncode:
        raise ValueError(f"git config has failed: {done.stderr.decode(errors='replace').strip()}")
    fields, found = done.stdout.split(b"\0"), {}
    for scope, field in zip(fields[::2], fields[1::2], strict=False):
        if with_repository or scope not in (b"local", b"worktree"):
            name, has_value, value = field.partition(b"\n")
            found[name] = value if has_value else b"true"
    return found


def rules_file(settings: Settings, name: str, top: Path | None) -> Path:
    """Return the user's own file `ignore` or `attributes`, which may be missing."""
    key = b"core.excludesfile" if name == "ignore" else b"core.attributesfile"
    usual = f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/git/{name}"
    named = os.fsdecode(settings[key]) if key in settings else usual
    return Path(top or "", os.path.expanduser(named))  # noqa: PTH111 - never raises


def local_tree(core: Core, path: str) -> Path | None:
    """Return where this machine shows a working tree of the namespace: a checkout, or a mount.

    Git needs that place for `includeIf`. The mount of the present directory is preferred.
    """
    with suppress(OSError):  # not Linux, or the present directory was removed
        checkout = checkout_at(path)
        places = [Path(checkout)] if checkout else _mounted(core, Path(path))
        return next((one for one in places if (one / ".git").exists()), None)
    return None


def _mounted(core: Core, path: Path) -> list[Path]:
    from nokv.host.mounts import FILESYSTEM, mount_table

    ours, here = {node.address for node in core.router.nodes}, Path.cwd()
    places: list[Path] = []
    for directory, mount in mount_table().items():
        addresses, _, subdir = mount.source.removeprefix("nokv:").partition("/")
        is_ours = mount.filesystem == FILESYSTEM and ours & set(addresses.split(","))
        if is_ours and path.is_relative_to(f"/{subdir}"):
            place = directory / path.relative_to(f"/{subdir}")
            places.insert(0 if here.is_relative_to(directory) else len(places), place)
    return places
