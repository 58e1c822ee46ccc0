"""The token of the environment, for programs that ask fsspec for a filesystem at every call."""

from __future__ import annotations

import os
from typing import Final
from weakref import WeakValueDictionary

from nokv.types.tokens import hash_secret
from nokv.wire.secret import TOKEN_ENV, TOKEN_FILE_ENV, TokenFile, find_token, is_scoped

_FILES: Final[WeakValueDictionary[str, TokenFile]] = WeakValueDictionary()
"""Those that filesystems have, by the value of NOKV_TOKEN_FILE."""


def present_token() -> str | TokenFile:
    """Return the token of the environment.

    A file that is in use is left to its clients, which take only a valid renewal from it.
    """
    name = "" if os.environ.get(TOKEN_ENV) else os.environ.get(TOKEN_FILE_ENV, "")
    known = _FILES.get(name)
    if known is not None and known.is_used and not known.is_refused:
        return known
    token = find_token()
    if isinstance(token, TokenFile):
        if known is not None and known.last == token.last:
            return known
        _FILES[name] = token
    return token


def key_of(token: str | TokenFile) -> bytes:
    """Return a value that identifies a token and hides its secret. A renewal does not change it."""
    return hash_secret(token if isinstance(token, str) else f"{token.first} {token.path}")


def restricts(token: str | TokenFile) -> bool:
    """Return whether it is a token of `nokv token create`."""
    return isinstance(token, TokenFile) or is_scoped(token.encode())
