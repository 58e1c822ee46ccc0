"""The numbers of this machine's users and groups."""

from __future__ import annotations

import grp
import pwd

from nokv.errors import InvalidArgument


def find_user(text: str) -> tuple[int, int]:
    """Return the uid of a name or number, and its group. An unknown number is its own group."""
    is_number = text.isascii() and text.isdigit()
    try:
        user = pwd.getpwuid(_checked(text)) if is_number else pwd.getpwnam(text)
    except KeyError, UnicodeError:
        if is_number:
            return int(text), int(text)
        raise InvalidArgument("this machine has no user {!r}", text, hint="give a uid") from None
    return user.pw_uid, user.pw_gid


def find_group(text: str) -> int:
    """Return the gid of a name or number."""
    try:
        return _checked(text) if text.isascii() and text.isdigit() else grp.getgrnam(text).gr_gid
    except KeyError, UnicodeError:
        raise InvalidArgument("this machine has no group {!r}", text, hint="give a gid") from None


def _checked(digits: str) -> int:
    if len(digits) > 10 or int(digits) >= 2**32 - 1:
        message = f"a uid or gid must be below {2**32 - 1}, got {digits[:20]}"
        raise InvalidArgument(message)
    return int(digits)
