"""Finds a client's token, and builds the hello that carries it. No error repeats a secret."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from nokv.errors import ConfigError
from nokv.types.tokens import SECRET_PREFIX
from nokv.wire.clients import VERSION, VERSION_MARK
from nokv.wire.rpc import PROTOCOL, Hello, Role

TOKEN_ENV: Final = "NOKV_TOKEN"  # noqa: S105 - the name of a variable
TOKEN_FILE_ENV: Final = "NOKV_TOKEN_FILE"  # noqa: S105

SECRET_BYTES_MAX: Final = 256

_SECRET: Final = re.compile(SECRET_PREFIX + r"[\w-]{43}")
_FILE_BYTES_MAX: Final = 4096
_PREFIX: Final = SECRET_PREFIX.encode()

CLUSTER_OF_SECRET: Final[dict[bytes, str]] = {}
"""The admin secrets that a command has read from a node's files, each with its cluster's id.
No connection of this process sends one to a node of another cluster."""


@dataclass(eq=False)
class TokenFile:
    """A file whose token may be renewed. A client that connects again continues from this state."""

    path: str
    first: str = field(repr=False)
    """The secret of the token as which its clients act."""
    last: str = field(repr=False)
    """The newest secret that the cluster has accepted in its place."""
    is_used: bool = False
    """Whether a client has connected with it."""
    is_refused: bool = False
    """Whether `last` has ended."""

    def read(self) -> str:
        """Return the secret that the file has now. Raises ConfigError unless it is a whole one."""
        if not os.path.isfile(self.path):  # noqa: PTH113 - it never raises
            raise ConfigError(f"{self.path} is missing, or is no regular file")
        secret = _cleaned(_read(self.path), self.path)
        if not _SECRET.fullmatch(secret):
            raise ConfigError(f"{self.path} has something other than a token")
        return secret


def both(first: str, last: str) -> bytes:
    """Return what a hello shows to act as the token `first` while its heir `last` lasts."""
    return (last if last == first else f"{last} {first}").encode()


def is_scoped(secret: bytes) -> bool:
    """Return whether a secret is one of `nokv token create`, and not the admin secret."""
    return secret.startswith(_PREFIX)


def hello_with(secret: bytes, cluster: str, agent: str) -> Hello:
    """Return the hello of a client with an access token, with the admin secret, or with neither."""
    role = Role.ADMIN if secret and not is_scoped(secret) else Role.CLIENT
    agent = f"{agent[:220]}{VERSION_MARK}{VERSION}"
    return Hello(PROTOCOL, cluster, role=role, token=secret, agent=agent)


def find_token() -> str | TokenFile:
    """Return `token_from_environment`, or its file if that can be renewed. A pipe cannot."""
    secret = token_from_environment()
    path = os.path.expanduser(os.environ.get(TOKEN_FILE_ENV, "").strip())  # noqa: PTH111
    if _SECRET.fullmatch(secret) and os.path.isfile(path):  # noqa: PTH113
        return TokenFile(str(Path(path).absolute()), secret, secret)
    return secret


def token_from_environment(environ: Mapping[str, str] | None = None) -> str:
    """Return the token in NOKV_TOKEN or in the file of NOKV_TOKEN_FILE; empty if neither is set.

    Raises:
        ConfigError: both are set, or one has no token. An empty one is an error too, because a
            client without a token may have more rights.
    """
    environ = os.environ if environ is None else environ
    text, path = environ.get(TOKEN_ENV), environ.get(TOKEN_FILE_ENV)
    if text and path:
        message = f"both {TOKEN_ENV} and {TOKEN_FILE_ENV} are set"
        raise ConfigError(message, hint="unset one of them")
    if path:
        return _cleaned(_read(path.strip()), f"the file of {TOKEN_FILE_ENV}")
    if text is None and path is None:
        return ""
    return _cleaned(text or "", TOKEN_FILE_ENV if text is None else TOKEN_ENV)


def _read(path: str) -> str:
    if SECRET_PREFIX in path and not os.path.exists(path):  # noqa: PTH110 - it never raises
        message = f"{TOKEN_FILE_ENV} has a token instead of a path"
        raise ConfigError(message, hint=f"put it into {TOKEN_ENV}")
    try:
        with Path(os.path.expanduser(path)).open("rb") as file:  # noqa: PTH111 - it never raises
            data = file.read(_FILE_BYTES_MAX)
    except OSError as error:
        message = f"cannot read the file of {TOKEN_FILE_ENV}: {error.strerror}"
        failed = ConfigError(message, hint="check its path, owner and mode")
        raise failed.passing(when=isinstance(error, FileNotFoundError)) from None
    is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_wide else "utf-8", "replace")


def _cleaned(text: str, where: str) -> str:
    text = text.removeprefix("\ufeff").strip()
    if re.fullmatch(r"\"[^\"]*\"|'[^']*'", text):  # some programs keep the quotes of a variable
        text = text[1:-1]
    if not re.fullmatch(rf"[\w-]{{1,{SECRET_BYTES_MAX}}}", text, re.ASCII):
        message = f"{where} has something other than a token" if text else f"{where} is empty"
        hint = "give it the line that nokv token create prints, or unset the variable"
        raise ConfigError(message, hint=hint)
    return text
