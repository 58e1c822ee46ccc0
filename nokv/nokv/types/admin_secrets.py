"""Which admin secrets are valid (docs/reference/rules.md: The admin secret).

Shard 0 has only their hashes, as `hash_secret` returns them. The nodes keep the secrets themselves
outside the log (`nokv.server.keyring`).
"""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.formats import SECRET_FORMAT
from nokv.types.values import Lenient, Strict


class BeginSecretChange(Strict, frozen=True, tag=191):
    """Shard 0: make a second admin secret valid; operators only. Result: Done.

    It replaces that of an unfinished change. The command needs no session, and may be repeated.
    """

    SINCE: ClassVar[int] = SECRET_FORMAT

    step: int
    """`AdminSecrets.step` as the client has read it, so that a delayed command has no effect."""
    current: bytes
    """The hash of the secret in force, which the state lacks before the first change."""
    new: bytes


class FinishSecretChange(Strict, frozen=True, tag=192):
    """Shard 0: make the second admin secret the only one; operators only. Result: Done.

    The command needs no session, and may be repeated.
    """

    SINCE: ClassVar[int] = SECRET_FORMAT

    step: int
    new: bytes


class GetAdminSecrets(Strict, frozen=True, tag=191):
    """Shard 0: return the hashes of the admin secrets; operators only. Reply: AdminSecrets."""

    SINCE: ClassVar[int] = SECRET_FORMAT


class AdminSecrets(Lenient, frozen=True, tag=191):
    """The hashes of a cluster's admin secrets. Key META b"admin-secrets"."""

    step: int
    """How many commands have changed this record."""
    digests: tuple[bytes, ...]
    """Of the former secrets, oldest first, and then of the one in force."""
    pending: bytes
    """Of the second valid secret during a change; otherwise empty."""


UNCHANGED: Final = AdminSecrets(0, (), b"")
"""The secret in `node.json` is in force."""
