"""Open the object store that a volume record describes."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Protocol

from msgspec.structs import replace

from nokv.errors import ConfigError
from nokv.objects.interface import AskVolume
from nokv.objects.retry import Outcomes, RetryingStore, RetryPolicy
from nokv.objects.stores.local import LocalStore
from nokv.objects.stores.memory import MemoryStore
from nokv.settings.variables import ENDPOINT_ENV
from nokv.types.reads import VolumeReply

if TYPE_CHECKING:
    from nokv.objects.stores.azure import AzureStore
    from nokv.objects.stores.s3 import S3Store

KINDS = ("local", "s3", "azure", "memory")
S3_CLIENT_ENV = "NOKV_S3_CLIENT"


class Location(Protocol):
    """The part of a volume record that locates its objects."""

    @property
    def kind(self) -> str:
        """One of KINDS."""
        ...

    @property
    def endpoint(self) -> str:
        """URL of an S3-compatible server or of an Azure account; "" for AWS."""
        ...

    @property
    def bucket(self) -> str:
        """The bucket, or the directory of a local store."""
        ...

    @property
    def prefix(self) -> str:
        """The prefix of all object names in the bucket."""
        ...

    @property
    def region(self) -> str:
        """The region of the bucket; "" for the client's default."""
        ...


def as_reached(volume: VolumeReply) -> VolumeReply:
    """Return a volume's record with the endpoint at which this client reaches its bucket."""
    endpoint = os.environ.get(ENDPOINT_ENV, "").strip().rstrip("/")
    if endpoint and not endpoint.startswith(("http://", "https://")):
        raise ConfigError(f"{ENDPOINT_ENV} is not a URL", hint="write https://HOST")
    return replace(volume, endpoint=endpoint) if endpoint else volume


def open_store(
    location: Location,
    policy: RetryPolicy | None = None,
    outcomes: Outcomes | None = None,
    *,
    kms_key: str = "",
    ask: AskVolume | None = None,
) -> RetryingStore:
    """Return the volume's store, with deadlines and retries. It connects at its first use.

    S3 encrypts new objects with `kms_key`, until the record that `ask` reads names another one.

    Raises:
        ConfigError: this version does not support the kind of store, or see `open_s3`.
        InvalidArgument: the bucket, prefix or endpoint is invalid.
    """
    return RetryingStore(open_plain(location, kms_key=kms_key, ask=ask), policy, outcomes)


def open_plain(
    location: Location, *, kms_key: str = "", ask: AskVolume | None = None
) -> LocalStore | MemoryStore | S3Store | AzureStore:
    """Return what `open_store` does, without deadlines and retries."""
    if location.kind == "local":
        return LocalStore(location.bucket)
    if location.kind == "memory":
        return MemoryStore()
    if location.kind == "s3":
        store = open_s3(
            location.bucket,
            prefix=location.prefix,
            endpoint=location.endpoint,
            region=location.region,
        )
        store.kms_key, store.ask_volume = kms_key, ask
        return store
    if location.kind == "azure":
        from nokv.objects.stores.azure import AzureStore

        return AzureStore(location.bucket, prefix=location.prefix, endpoint=location.endpoint)
    raise ConfigError(
        f"unknown kind of object store: {location.kind!r}", hint=f"use one of {KINDS}"
    )


def open_s3(bucket: str, *, prefix: str = "", endpoint: str = "", region: str = "") -> S3Store:
    """Return an `S3Store` with the client that NOKV_S3_CLIENT names.

    Raises:
        ConfigError: that client is unknown, or not installed.
    """
    from nokv.objects.stores.s3 import S3Store

    client = os.environ.get(S3_CLIENT_ENV, "").strip().lower()
    if client in ("", "obstore"):
        return S3Store(bucket, prefix=prefix, endpoint=endpoint, region=region)
    if client != "aioboto3":
        raise ConfigError(f"{S3_CLIENT_ENV} is {client[:80]!r}", hint="write obstore or aioboto3")
    try:
        from nokv.objects.stores.aioboto3 import Aioboto3Store
    except ImportError as error:
        message = f"{S3_CLIENT_ENV} is aioboto3, which cannot be imported: {error}"
        raise ConfigError(message, hint="install NoKV with the extra aioboto3") from error
    return Aioboto3Store(bucket, prefix=prefix, endpoint=endpoint, region=region)
