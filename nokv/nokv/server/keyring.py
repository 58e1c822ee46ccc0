"""The admin secrets that a node has, and its copy of shard 0's record of them.

`node.json` has the secret with which the node was initialised. From the first change on, shard 0's
process keeps the file `keyring` beside it. Former secrets remain there, because each token's
tickets are sealed with the secret under which the token was created.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from nokv.errors import DataDirectoryError
from nokv.server.datadir import KEYRING_FILE, NodeFile, read_identity, write_durably
from nokv.types.admin_secrets import UNCHANGED, AdminSecrets
from nokv.types.tokens import hash_secret

_HALF: Final = 16


class _File(msgspec.Struct, frozen=True):
    cluster: str
    record: AdminSecrets
    secrets: tuple[str, ...]


class Keyring:
    """An immutable set of secrets. It ignores those of `secrets` that `record` does not name."""

    def __init__(
        self, initial: str, record: AdminSecrets = UNCHANGED, secrets: Iterable[str] = ()
    ) -> None:
        self._initial = initial
        self._digests = record.digests or (hash_secret(initial),)
        given = {hash_secret(one): one for one in (initial, *secrets)}
        self.record: Final = record
        self.settled: Final = tuple(given[one] for one in self._digests if one in given)
        """The secrets that are or were in force, oldest first."""
        self.held: Final = {
            one: given[one] for one in (*self._digests, record.pending) if one in given
        }
        """All secrets, by their hashes."""
        self.current: Final = (initial, *self.settled)[-1]
        """The secret in force, unless the node has missed it. Its own processes show this one."""
        self.newest: Final = self.held.get(record.pending, self.current)

    def merged(self, record: AdminSecrets, secrets: Iterable[str] = ()) -> Keyring:
        """Return this keyring with a later record and further secrets; itself if nothing is new."""
        record = max(self.record, record, key=lambda one: one.step)
        made = Keyring(self._initial, record, (*self.held.values(), *secrets))
        return self if (made.record, made.held) == (self.record, self.held) else made

    def is_valid(self, digest: bytes) -> bool:
        """Return whether a hash is that of the secret in force, or of the pending one."""
        return digest in (self._digests[-1], self.record.pending)

    def is_known(self, digest: bytes) -> bool:
        """Return whether a hash is that of a valid or a former secret."""
        return digest in (*self._digests, self.record.pending)

    @property
    def has_current(self) -> bool:
        """Whether the node has the secret in force."""
        return self._digests[-1] in self.held

    @property
    def is_complete(self) -> bool:
        """Whether the node also has all former secrets."""
        return len(self.settled) == len(self._digests)

    def sealing(self, digest: bytes) -> str | None:
        """Return the secret for a hash in `TokensReply.sealed_by`, or None if the node lacks it."""
        return self.held.get(digest or self._digests[0])

    @property
    def peer_password(self) -> bytes:
        """The password for peers without TLS.

        During a change, each half proves one secret, because the peer may accept only one of them.
        """
        return _password(self.current)[:_HALF] + _password(self.newest)[_HALF:]

    def is_peer_password(self, shown: bytes) -> bool:
        """Return whether either half of a peer's password proves a valid secret."""
        return any(
            hmac.compare_digest(shown[half], _password(secret)[half])
            for secret in (self.current, self.newest)
            for half in (slice(_HALF), slice(_HALF, None))
        )


def _password(secret: str) -> bytes:
    return hmac.digest(secret.encode(), b"peers", "sha256")


def read_keyring(data_dir: Path | str, identity: NodeFile | None = None) -> Keyring:
    """Return a node's keyring. Raises DataDirectoryError."""
    cluster = (identity or read_identity(Path(data_dir))).cluster
    initial, path = cluster.worker_token, Path(data_dir, KEYRING_FILE)
    try:
        found = msgspec.json.decode(path.read_bytes(), type=_File)
    except FileNotFoundError:
        return Keyring(initial)
    except OSError as error:
        raise DataDirectoryError(f"{path}: {error.strerror}") from error
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        hint = "copy this file from another node of the cluster"
        raise DataDirectoryError(f"{path} is damaged", hint=hint) from None
    if found.cluster != cluster.cluster:  # a restore has reused the directory
        return Keyring(initial)
    return Keyring(initial, found.record, found.secrets)


def write_keyring(data_dir: Path, cluster: str, keyring: Keyring) -> None:
    """Store a node's keyring durably. Raises DataDirectoryError."""
    stored = _File(cluster, keyring.record, tuple(keyring.held.values()))
    write_durably(data_dir / KEYRING_FILE, msgspec.json.encode(stored))
