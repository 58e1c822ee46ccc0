"""Change the KMS key of a volume."""

from __future__ import annotations

import secrets
from contextlib import suppress

from nokv.client.cluster.core import Core
from nokv.errors import InvalidArgument, NotSupported, ObjectStoreError
from nokv.objects.layout import PROBES_PREFIX
from nokv.objects.stores.open import as_reached, open_store
from nokv.types.encryption import SetKmsKey, kms_key_flaw
from nokv.types.formats import KMS_FORMAT


async def set_kms_key(core: Core, key: str) -> None:
    """Let the store encrypt new objects with a key; with "", as the bucket decides.

    It first tries the key on one object, because a wrong one would fail all writes.

    Raises:
        InvalidArgument: the name is invalid, or the store is a directory.
        NotSupported: the cluster is too old.
        ObjectStoreError: the store refuses the key.
    """
    if flaw := kms_key_flaw(key, core.volume.kind):
        raise InvalidArgument(flaw)
    first = await core.shards.core(0)
    if not await first.speaks(KMS_FORMAT):
        raise NotSupported("this cluster is too old for a KMS key", hint="upgrade all nodes")
    store = open_store(as_reached(core.volume), core.storage.retries, kms_key=key)
    name = PROBES_PREFIX + secrets.token_hex(16)
    try:
        await store.put(name, b"probe")
        await store.get(name)
    except ObjectStoreError as error:
        hint = "nothing was changed; check the key, the bucket's policy and your AWS credentials"
        raise type(error)(error.message, hint=hint) from error
    finally:
        with suppress(ObjectStoreError):
            await store.delete([name])
        await store.close()
    await first.propose(SetKmsKey(key), (), core.config.deadline_s)
