"""The name of the key with which a volume's store encrypts its objects."""

from __future__ import annotations

import re
from typing import ClassVar, Final

from nokv.types.formats import KMS_FORMAT
from nokv.types.values import Strict

WITHOUT_KMS: Final = {"local": "a directory", "azure": "on Azure"}


class SetKmsKey(Strict, frozen=True, tag=108):
    """Name the key for the volume's new objects, in shard 0. Result: Done."""

    SINCE: ClassVar[int] = KMS_FORMAT

    key: str
    """Empty: the bucket decides."""
    if_unset: bool = False
    """Do nothing if an earlier command has set or removed a key."""


def kms_key_flaw(key: str, store_kind: str) -> str:
    """Return why a store cannot use this name of a key; empty if it can."""
    if key and store_kind in WITHOUT_KMS:
        return f"a KMS key needs a store on S3, but this one is {WITHOUT_KMS[store_kind]}"
    if not re.fullmatch(r"[!-~]{0,2048}", key):
        return "the name of a KMS key has at most 2,048 printable ASCII characters, without spaces"
    return ""
