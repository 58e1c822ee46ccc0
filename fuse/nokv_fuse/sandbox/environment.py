"""The variables and the git identity of a confined command."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from typing import Final

from nokv.errors import UsageError

KEPT: Final = (
    "PATH|USER|LOGNAME|TERM|COLORTERM|NO_COLOR|TZ|LANG|LANGUAGE|EMAIL"
    "|LC_(ALL|COLLATE|CTYPE|MESSAGES|MONETARY|NUMERIC|TIME)|GIT_(AUTHOR|COMMITTER)_(NAME|EMAIL)"
)
PROXIES: Final = ("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy")
DIRECT: Final = ("NO_PROXY", "no_proxy")
GIT_CONFIG: Final = "/etc/gitconfig"
"""Has the identity, so that the settings of a repository or of `--home` take precedence."""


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


def git_identity() -> bytes:
    """Return a git config with only the name and address that git uses in the present directory."""
    if (git := find_tool("git")) is None:
        return b""
    command = [git, "config", "--null", "--get-regexp", r"^user\.(name|email)$"]
    found = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    values = dict(re.findall(rb"user\.(name|email)\n([^\0\n]{1,500})\0", found.stdout))
    escaped = ((key, re.sub(rb'["\\]', rb"\\\g<0>", value)) for key, value in values.items())
    return b"[user]\n" + b"".join(b'%s = "%s"\n' % pair for pair in escaped)


def find_tool(name: str) -> str | None:
    """Return a program of the system. PATH may lead to files that a confined command wrote."""
    return shutil.which(name, path="/usr/local/bin:/usr/bin:/bin")
