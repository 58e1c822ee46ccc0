"""The variables and the git settings of a confined command."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.client.inner import SYSTEM_PATH, ask_git, rules_file
from nokv.errors import ConfigError, UsageError

KEPT: Final = (
    "PATH|USER|LOGNAME|TERM|COLORTERM|NO_COLOR|TZ|LANG|LANGUAGE|EMAIL"
    "|LC_(ALL|COLLATE|CTYPE|MESSAGES|MONETARY|NUMERIC|TIME)|GIT_(AUTHOR|COMMITTER)_(NAME|EMAIL)"
)
PROXIES: Final = ("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy")
DIRECT: Final = ("NO_PROXY", "no_proxy")
GIT_CONFIG: Final = "/etc/gitconfig"
"""Here, the settings of a repository or of `--home` take precedence."""
GIT_RULES: Final = {"excludesFile": "ignore", "attributesFile": "attributes"}
"""The settings that name a file, and its name after `/etc/git`."""
GIT_SETTINGS: Final = (
    rb"(user|author|committer)\.(name|email)|core\.(autocrlf|eol)|filter\.lfs\.\w+"
)
GIT_GLOBAL: Final = Path(".config/git/config")
GIT_INCLUDE: Final = f"[include]\n\tpath = {GIT_CONFIG}\n".encode()
"""Begins `GIT_GLOBAL` in the home, because some agents turn the system's config off."""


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


def own_variables(proxy_port: int) -> dict[str, str]:
    """Return the variables that describe the sandbox, except those of its home."""
    return {
        "GIT_CONFIG_SYSTEM": GIT_CONFIG,
        "NODE_USE_ENV_PROXY": "1",
        **dict.fromkeys(PROXIES, f"http://127.0.0.1:{proxy_port}"),
        **dict.fromkeys(DIRECT, "localhost,127.0.0.1,::1"),
    }


def granted_git_configs(read: Sequence[str]) -> list[Path]:
    """Return those of the user's global configs that the paths of `--read` show."""
    home, *granted = (Path(os.path.expanduser(one)).absolute() for one in ("~", *read))  # noqa: PTH111 - never raises
    configs = home / GIT_GLOBAL, home / ".gitconfig"
    return [one for one in configs if any(map(one.is_relative_to, granted)) and one.exists()]


def git_files(top: Path | None, granted: Sequence[Path]) -> list[bytes]:
    """Return a config with the user's `GIT_SETTINGS` in a working tree, and the `GIT_RULES`.

    Without them, `git add` would take ignored secrets, and the contents of git-lfs. The config
    begins with the `granted` ones, because these can name files that the sandbox hides.

    Raises:
        ConfigError: git refuses the user's settings.
    """
    try:
        settings = ask_git(top) or {}
        own = ask_git(top, with_repository=False) or {}  # a project could name a secret file
    except ValueError as error:
        raise ConfigError(str(error), hint="correct that file first") from None
    config = b"".join(_git_setting(b"include.path", bytes(one)) for one in granted)
    for name, value in settings.items():
        if re.fullmatch(GIT_SETTINGS, name) and value and b"\n" not in value:
            config += _git_setting(name, value)
    files = []
    for key, kind in GIT_RULES.items():
        rules = b""
        with suppress(OSError):
            if (file := rules_file(own, kind, None)).is_absolute():  # the copy has a relative one
                rules = file.read_bytes()
                config += f"[core]\n{key} = /etc/git{kind}\n".encode()
        files.append(rules)
    return [config, *files]


def _git_setting(name: bytes, value: bytes) -> bytes:
    escaped = re.sub(rb'["\\]', rb"\\\g<0>", value)
    return b'[%b]\n%b = "%b"\n' % (*name.rsplit(b".", 1), escaped)


def find_tool(name: str) -> str | None:
    """Return a program of the system. PATH may lead to files that a confined command wrote."""
    return shutil.which(name, path=SYSTEM_PATH)
