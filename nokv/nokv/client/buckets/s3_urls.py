"""Find the place that an `s3://` URL names."""

from __future__ import annotations

import asyncio
from typing import Final

from nokv.client.cluster.core import Core
from nokv.errors import InvalidArgument
from nokv.objects.s3.bucket_urls import GOOGLE, check_location, with_bucket
from nokv.objects.s3.settings import AwsSettings
from nokv.types.reads import VolumeReply
from nokv.types.sources import Place, Source, key_flaw

AWS: Final = "aws"
"""As an endpoint: Amazon's own servers."""

MANIFEST: Final = ".nokv-export"
"""The folder with the manifest of an export."""


def split_url(url: str) -> tuple[str, str]:
    """Return the bucket and the prefix of `s3://BUCKET/PREFIX`. Raises InvalidArgument."""
    scheme, _, rest = url.partition("://")
    bucket, _, prefix = rest.partition("/")
    if scheme.lower() not in ("s3", "s3a", "gs") or not bucket:
        message = "{!r} is not the URL of a bucket"
        raise InvalidArgument(message, url[:120], hint="write s3://bucket/prefix")
    prefix = prefix.removesuffix("/")
    if prefix and (flaw := key_flaw(prefix)):
        raise InvalidArgument("{!r} cannot be a prefix: {}", prefix[:120], flaw)
    return bucket, prefix


def endpoint_of(url: str, given: str) -> str:
    """Return the endpoint that an option or the scheme `gs://` names; empty if neither does."""
    return given.strip() or GOOGLE * url.lower().startswith("gs://")


def own_place(volume: VolumeReply) -> Place | None:
    """Return where the volume keeps its objects; None if that is no bucket."""
    is_bucket = volume.kind == "s3"
    return Place(volume.endpoint, volume.bucket, volume.prefix.strip("/")) if is_bucket else None


async def locate(core: Core, url: str, endpoint: str, region: str, profile: str) -> Source:
    """Return where a URL leads, and how to reach it.

    Without an endpoint, the server is the one that the profile names, or else that of the volume.
    For a volume in a directory, the AWS settings of this process decide.

    Raises:
        InvalidArgument: the URL or the endpoint is invalid.
        ObjectStoreError: the profile does not exist.
    """
    bucket, prefix = split_url(url)
    volume = core.volume
    settings = await asyncio.to_thread(AwsSettings, profile)
    endpoint = endpoint_of(url, endpoint) or (settings.own_endpoint if profile else "")
    if not endpoint and volume.kind == "s3":
        endpoint = volume.endpoint
        region = region or (volume.region if endpoint else "")
    elif endpoint.lower() == AWS:
        endpoint = ""
    elif endpoint := endpoint or settings.endpoint:
        endpoint = with_bucket(endpoint, bucket) if settings.wants_virtual_hosts else endpoint
    if "@" in endpoint:
        message = "an endpoint must not contain a user or a password"
        raise InvalidArgument(message, hint="keep credentials in an AWS profile")
    check_location(bucket, endpoint, is_external=True)
    return Source(endpoint.rstrip("/"), bucket, prefix, region, profile)


def check_access(
    source: Source, endpoint: str, region: str, profile: str, *, anonymous: bool
) -> None:
    """Raise InvalidArgument if a given option differs from a stored source, which others read."""
    server = source.place._replace(endpoint="" if endpoint.lower() == AWS else endpoint).server
    for name, is_given, is_same in (
        ("endpoint", endpoint, server == source.place.server),
        ("region", region, region == source.region),
        ("profile", profile, profile == source.profile),
        ("anonymous", anonymous, source.anonymous),
    ):
        if is_given and not is_same:
            hint = (
                f"leave it out, or change the source for all readers: nokv source add {source.url}"
            )
            raise InvalidArgument(f"the source {source.url} has another --{name}", hint=hint)
