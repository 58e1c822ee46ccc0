"""Turn access tokens into S3 credentials and back, with the key that all gateways share."""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import secrets
import tempfile
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from nokv.errors import ConfigError
from nokv.gateway.protocol.errors import S3Error

KEY_CHARACTERS_MIN: Final = 32


class Credentials:
    """The access key is the encrypted token. The secret needs both the token and the key."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._cipher = AESSIV(hashlib.sha512(key).digest())
        self.token_of = lru_cache(1024)(self._decrypt)

    def access_key_of(self, token: str) -> str:
        """Return the access key of a token, in capitals and digits."""
        return base64.b32encode(self._cipher.encrypt(token.encode(), None)).decode().rstrip("=")

    def secret_of(self, access_key: str) -> str:
        """Return the secret of an access key. Raises InvalidAccessKeyId."""
        return hmac.digest(self.token_of(access_key).encode(), self._key, "sha256").hex()[:40]

    def sealed(self, token: str, upload: str) -> str:
        """Return the id of an upload for clients. It has the token, but is no access key."""
        return f"{upload}.{self._cipher.encrypt(token.encode(), [upload.encode()]).hex()}"

    def unsealed(self, upload_id: str) -> tuple[str, str]:
        """Return the arguments of `sealed`. The token is empty if the id lacks a valid seal."""
        upload, _, seal = upload_id.partition(".")
        try:
            return self._cipher.decrypt(bytes.fromhex(seal), [upload.encode()]).decode(), upload
        except ValueError, InvalidTag:
            return "", upload

    def _decrypt(self, access_key: str) -> str:
        try:
            sealed = base64.b32decode(access_key + "=" * (-len(access_key) % 8))
            return self._cipher.decrypt(sealed, None).decode()
        except ValueError, InvalidTag:
            message = (
                "no gateway with this key file issued the access key: nokv gateway credentials"
            )
            raise S3Error("InvalidAccessKeyId", message) from None


def load_key(path: Path) -> bytes:
    """Return the key in a file. Create it if it is missing, even if several gateways race."""
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, buffering=0) as new:
            new.write(secrets.token_hex(32).encode() + b"\n")
            os.fsync(new.fileno())
            with suppress(FileExistsError):
                os.link(new.name, path)
    key = path.read_bytes().removeprefix(b"\xef\xbb\xbf").strip()
    if len(key) < KEY_CHARACTERS_MIN:
        message = f"the key in {path} has fewer than {KEY_CHARACTERS_MIN} characters"
        raise ConfigError(
            message, hint="copy the file of another gateway, or remove it for a new key"
        )
    return key
