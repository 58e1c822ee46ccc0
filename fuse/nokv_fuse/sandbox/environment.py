"""The variables and the git settings of a confined command."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.errors import UsageError

KEPT: Final = (
    "PATH|USER|LOGNAME|TERM|COLORTERM|NO_COLOR|TZ|LANG|LANGUAGE|EMAIL"
    "|LC_(ALL|COLLATE|CTYPE|MESSAGES|MONETARY|NUMERIC|TIME)|GIT_(AUTHOR|COMMITTER)_(NAME|EMAIL)"
)
PROXIES: Final = ("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy")
DIRECT: Final = ("NO_PROXY", "no_proxy")
GIT_CONFIG: Final = "/etc/gitconfig"
"""Here, the settings of a repository or of `--home` take precedence."""
GIT_IGNORE: Final = "/etc/gitignore"
GIT_SETTINGS: Final = rb"user\.(name|email)|core\.(autocrlf|eol)|filter\.lfs\.\w+"


def inherited(granted: Sequence[str]) -> dict[str, str]:
    """Return the harmless variables of this process, and those of `--env`.

    Raises:
        UsageError: a granted one is not set, or belongs to the sandbox.
    """
    for text in granted:
        name = text.partition("=")[0]  # never print a value
        if name in {"HOME", *PROXIES, *DIRECT}:
            raise UsageError(f"the sandbox sets {name} itself", hint=f"leave out --env {name}")
        if text not in os.environ:
            message = f"--env {name} is not set" if name == text else "--env takes only a name"
            raise UsageError(message, hint=f"first run: export {name}=VALUE")
    names = [*(name for name in os.environ if re.fullmatch(KEPT, name)), *granted]
    return {name: os.environ[name] for name in names}


def own_variables(home: str, proxy_port: int) -> dict[str, str]:
    """Return the variables that describe the sandbox."""
    return {
        "HOME": home,
        "GIT_CONFIG_SYSTEM": GIT_CONFIG,
        "NODE_USE_ENV_PROXY": "1",
        **dict.fromkeys(PROXIES, f"http://127.0.0.1:{proxy_port}"),
        **dict.fromkeys(DIRECT, "localhost,127.0.0.1,::1"),
    }


def git_files() -> tuple[bytes, bytes]:
    """Return a config with the user's `GIT_SETTINGS`, and the user's own ignore rules.

    Without them, `git add` would take ignored secrets, and the contents of git-lfs.
    """
    if (git := find_tool("git")) is None:
        return b"", b""
    command = [git, "config", "--null", "--show-scope", "--list"]
    found = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    fields, config, rules = found.stdout.split(b"\0"), b"", b""
    path = f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/git/ignore"
    for scope, field in zip(fields[::2], fields[1::2], strict=False):
        name, _, value = field.partition(b"\n")
        if name == b"core.excludesfile" and scope in (b"system", b"global"):
            path = os.fsdecode(value)
        elif re.fullmatch(GIT_SETTINGS, name) and value and b"\n" not in value:
            escaped = re.sub(rb'["\\]', rb"\\\g<0>", value)
            config += b'[%b]\n%b = "%b"\n' % (*name.rsplit(b".", 1), escaped)
    with suppress(OSError, RuntimeError):
        if (file := Path(path).expanduser()).is_absolute():  # the copy has a relative one
            rules = file.read_bytes()
            config += f"[core]\nexcludesFile = {GIT_IGNORE}\n".encode()
    return config, rules


def find_tool(name: str) -> str | None:
    """Return a program of the system. PATH may lead to files that a confined command wrote."""
    return shutil.which(name, path="/usr/local/bin:/usr/bin:/bin")
