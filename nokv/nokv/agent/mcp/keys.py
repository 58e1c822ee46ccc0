"""MCP keys, for MCP over HTTP. Their file has only hashes, so reading it gives nobody access."""

from __future__ import annotations

import hashlib
import os
import secrets
from pathlib import Path
from typing import Final

import msgspec

from nokv.errors import AlreadyExists, ConfigError, NotFound
from nokv.settings.user_folders import user_folder

PREFIX: Final = "nokv_"
"""Lets programs that search for leaked secrets recognise an MCP key."""


class Key(msgspec.Struct, frozen=True):
    """The stored form of an MCP key."""

    name: str
    sha256: str
    write: bool


def keys_path() -> Path:
    """Return the file with this user's MCP keys."""
    return user_folder("XDG_CONFIG_HOME") / "mcp-tokens.json"


def load(path: Path) -> list[Key]:
    """Return the stored keys; none if the file does not exist.

    Raises:
        ConfigError: the file is damaged, or others may change it.
    """
    try:
        with path.open("rb") as file:
            others = os.fstat(file.fileno()).st_mode & 0o022
            found = msgspec.json.decode(file.read(), type=list[Key])
    except FileNotFoundError:
        return []
    except msgspec.DecodeError as error:
        message = f"{path} is damaged: {error}"
        raise ConfigError(message, hint="delete it, and create the MCP keys again") from None
    if others:
        raise ConfigError(f"others may change {path}", hint=f"chmod 600 {path}")
    return found


def _save(path: Path, keys: list[Key]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_suffix(f".{os.getpid()}")
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(keys)))
    new.replace(path)


def create(path: Path, name: str, *, write: bool) -> str:
    """Store a new key and return its secret, which cannot be shown again.

    Raises:
        AlreadyExists: the name is in use.
    """
    keys = load(path)
    if any(key.name == name for key in keys):
        raise AlreadyExists(f"there is an MCP key {name!r}", hint="delete it, or use another name")
    secret = PREFIX + secrets.token_urlsafe(32)
    _save(path, [*keys, Key(name, _hash(secret), write)])
    return secret


def delete(path: Path, name: str) -> None:
    """Delete an MCP key. Servers refuse it at once.

    Raises:
        NotFound: no MCP key has this name.
    """
    keys = load(path)
    kept = [key for key in keys if key.name != name]
    if len(kept) == len(keys):
        raise NotFound(f"there is no MCP key {name!r}", hint="list them: nokv mcp token list")
    _save(path, kept)


def find(path: Path, secret: str) -> Key | None:
    """Return the key with this secret."""
    wanted = _hash(secret)
    return next((one for one in load(path) if secrets.compare_digest(one.sha256, wanted)), None)


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode("utf-8", "surrogateescape")).hexdigest()
