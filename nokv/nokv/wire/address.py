"""Parses and formats node addresses: `host:port`, or `[::1]:7101` for IPv6."""

from __future__ import annotations

import errno
import ipaddress

from nokv.errors import ConfigError, InvalidArgument


def parse_address(text: str) -> tuple[str, int]:
    """Split an address into host and port. An IPv6 host must be in brackets.

    Raises InvalidArgument with the text if it is not an address.
    """
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    inner = host[1:-1] if bracketed else host
    valid = (
        bool(colon)
        and bool(inner)
        and (bracketed or ":" not in inner)
        and port.isascii()
        and port.isdigit()
        and int(port) <= 65_535
        and not any(character.isspace() for character in inner)
    )
    if not valid:
        message = f"{text!r} is not an address"
        raise InvalidArgument(message, hint="write host:port, for example 127.0.0.1:7101")
    return inner, int(port)


def format_address(host: str, port: int) -> str:
    """Return the address as text, in the form that `parse_address` accepts."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def cannot_listen(error: OSError, setting: str) -> ConfigError:
    """Return the error for the address in a setting. Addresses and names can arrive after boot."""
    hint = "does this machine have the address yet?"
    if error.errno == errno.EADDRINUSE:
        hint = "is the port taken?"
    elif error.errno == errno.EACCES:
        hint = "ports below 1024 need privileges;"
    failed = ConfigError(f"cannot listen: {error.strerror or error}", hint=f"{hint} see {setting}")
    return failed.passing(when=error.errno != errno.EACCES)


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
