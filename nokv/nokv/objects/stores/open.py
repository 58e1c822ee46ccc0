"""Open the object store that a volume record describes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from nokv.errors import ConfigError
from nokv.objects.interface import AskVolume
from nokv.objects.retry import Outcomes, RetryingStore, RetryPolicy
from nokv.objects.stores.local import LocalStore
from nokv.objects.stores.memory import MemoryStore

if TYPE_CHECKING:
    from nokv.objects.stores.s3 import S3Store

KINDS = ("local", "s3", "memory")


class Location(Protocol):
    """The part of a volume record that locates its objects."""

    @property
    def kind(self) -> str:
        """One of KINDS."""
        ...

    @property
    def endpoint(self) -> str:
        """URL of an S3-compatible server; "" for AWS."""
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
        ConfigError: this version does not support the kind of store.
        InvalidArgument: the bucket, prefix or endpoint is invalid.
    """
    return RetryingStore(open_plain(location, kms_key=kms_key, ask=ask), policy, outcomes)


def open_plain(
    location: Location, *, kms_key: str = "", ask: AskVolume | None = None
) -> LocalStore | MemoryStore | S3Store:
    """Return what `open_store` does, without deadlines and retries."""
    if location.kind == "local":
        return LocalStore(location.bucket)
    if location.kind == "memory":
        return MemoryStore()
    if location.kind == "s3":
        from nokv.objects.stores.s3 import S3Store

        store = S3Store(
            location.bucket,
            prefix=location.prefix,
            endpoint=location.endpoint,
            region=location.region,
        )
        store.kms_key, store.ask_volume = kms_key, ask
        return store
    raise ConfigError(
        f"unknown kind of object store: {location.kind!r}", hint=f"use one of {KINDS}"
    )
