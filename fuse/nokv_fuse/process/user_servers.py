"""Gives the command of `nokv run` its own instances of the servers that run once for each user.

A copy has the original's path only in its own namespace. So a server outside would change the
original for the command, and a server inside would change the copy for all other clients.
"""

from __future__ import annotations

import ctypes
import os
import pwd
import shutil
import signal
import stat
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from nokv.host import mounts

FOLDERS: Final = (
    ("codex", "CODEX_HOME", "~/.codex", "app-server-control"),
    ("codex", "CODEX_HOME", "~/.codex", "app-server-daemon"),
    ("codex", "", "/tmp", "codex-daemon-{uid}"),  # noqa: S108
    ("tmux", "TMUX_TMPDIR", "/tmp", "tmux-{uid}"),  # noqa: S108
    ("emacs", "XDG_RUNTIME_DIR", "/run/user/{uid}", "emacs"),
    ("emacs", "TMPDIR", "/tmp", "emacs{uid}"),  # noqa: S108
    ("gradle", "GRADLE_USER_HOME", "~/.gradle", "daemon"),
    ("watchman", "TMPDIR", "/tmp", "{user}-state"),  # noqa: S108
    ("watchman", "XDG_STATE_HOME", "~/.local/state", "watchman"),
    ("watchman", "", "/usr/local/var/run/watchman", "{user}-state"),
)
"""Where clients find a server: the program, a variable with its default, and a folder in that."""


def find_folders(command: Sequence[str], home: str, variables: Mapping[str, str]) -> list[Path]:
    """Return the folders of the programs that this user has, or that the command names."""
    rows, user = [], variables.get("USER") or _user_name()
    for program, variable, default, name in FOLDERS:
        above = variables.get(variable) or default.format(uid=os.geteuid()).replace("~", home)
        rows.append((program, Path(above, name.format(uid=os.geteuid(), user=user))))
    used = {
        program
        for program, folder in rows
        if os.path.lexists(folder) or shutil.which(program) or program in " ".join(command)
    }
    return [folder for program, folder in rows if program in used]


def _user_name() -> str:
    with suppress(KeyError):
        return pwd.getpwuid(os.geteuid()).pw_name
    return ""


def hide(folder: Path) -> None:
    """Mount an empty folder at an absolute path. Create it first, because a server may start later.

    It follows no links, because a confined command can write them in its home.
    """
    with ExitStack() as opened:
        fd = None
        for name in folder.parts:
            if fd is not None and _may_create(os.fstat(fd)):
                with suppress(FileExistsError):
                    os.mkdir(name, 0o700, dir_fd=fd)
            fd = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
            opened.callback(os.close, fd)
        path, flags = f"/proc/self/fd/{fd}", ctypes.c_ulong(mounts.MS_NOSUID | mounts.MS_NODEV)
        mounts.call("mount", str(folder), b"servers", path.encode(), b"tmpfs", flags, b"mode=700")


def _may_create(parent: os.stat_result) -> bool:
    """Keep root from leaving its own folders in the home of the user who ran sudo."""
    return parent.st_uid == os.geteuid() or bool(parent.st_mode & stat.S_ISVTX)


def stop_servers(hidden: Iterable[Path]) -> None:
    """Send SIGTERM to the servers in these folders, which no client can reach after the command."""
    endings = tuple(
        os.fsencode(f"/{folder.name}/{one.name}") for folder in hidden for one in folder.glob("*")
    )
    if not endings:
        return
    rows = Path("/proc/net/unix").read_bytes().splitlines()
    sockets = {f"socket:[{int(row.split()[6])}]" for row in rows if row.endswith(endings)}
    namespace = str(Path("/proc/self/ns/mnt").readlink())
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended
            is_ours = _link(process / "ns/mnt") == namespace  # servers outside have the same paths
            if is_ours and sockets.intersection(map(_link, (process / "fd").iterdir())):
                os.kill(int(process.name), signal.SIGTERM)


def _link(path: Path) -> str:
    with suppress(OSError):
        return str(path.readlink())
    return ""
