"""Requests to an S3 bucket through obstore (Rust): settings, region, credentials, typed errors.

obstore does not retry here, because `retry` does so for every store. It is imported at the first
request.
"""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar
from urllib.parse import urlsplit

from nokv.errors import ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.addresses import bucket_url, check_location, is_protected
from nokv.objects.aws import AwsSettings
from nokv.objects.forks import import_obstore
from nokv.objects.s3_errors import EXPIRED_CODES, answer_in, typed_error

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Credential
    from obstore.store import S3Store as Obstore

_Untyped: TypeAlias = Any
Use: TypeAlias = Literal["objects", "single deletions", "raw listings", "buckets"]
"""What a client of obstore is configured for."""
T = TypeVar("T")

CONNECT_TIMEOUT_S = 5.0
REQUEST_TIMEOUT = timedelta(hours=1)
"""Overrides obstore's 30 s, which are too short on a slow line. `retry` limits each request."""


class S3Client:
    """The base of the classes that use a bucket.

    Use it from one event loop. A forked process needs one of its own.

    Args:
        bucket: the bucket's name.
        endpoint: URL of an S3-compatible server, as `addresses` describes it; "" for AWS.
        region: "" for that of the AWS settings. If the server names another one, that is used.
        profile: the AWS profile with the credentials; "" for the usual ones.
        anonymous: do not sign requests.

    Raises:
        InvalidArgument: the bucket or endpoint is invalid.
    """

    def __init__(
        self, bucket: str, endpoint: str, region: str, profile: str = "", *, anonymous: bool = False
    ) -> None:
        check_location(bucket, endpoint)
        self.bucket = bucket
        self.endpoint = endpoint.rstrip("/")
        self.region = region
        """The bucket's region. After a request that the server accepted, it is the right one."""
        self.profile = profile
        self.anonymous = anonymous
        self._opening = asyncio.Lock()
        self._settings: AwsSettings | None = None
        self._no_credentials: ObjectStoreError | None = None
        """Why the last search for credentials failed."""
        self._obstore: _Untyped = None  # the module
        self._clients: dict[Use, Obstore] = {}
        """The clients for the current region."""
        self._has_worked = False
        """Whether the server has accepted a request."""

    @property
    def origin(self) -> tuple[str, str]:
        """Scheme and host of its requests."""
        return urlsplit(self._url("objects"))[:2]

    async def _ask(
        self,
        operation: str,
        name: str,
        request: Callable[[Obstore], Awaitable[T]],
        *,
        use: Use = "objects",
    ) -> T:
        """Send a request. Repeat it if the server names another region or the token has expired.

        Raises:
            ObjectStoreError: the request failed, for whatever reason.
        """
        for last in (False, True):
            client = self._clients.get(use) or await self._open(use)
            region = self.region
            try:
                result = await request(client)
            except ObjectStoreError:
                raise
            except Exception as error:
                has_expired = answer_in(error).code in EXPIRED_CODES
                if has_expired and self._clients.get(use) is client:
                    assert self._settings is not None
                    self._settings.must_search = True
                    self._clients = {}  # they cache the credentials
                if not last and (has_expired or await self._has_moved(error, region)):
                    continue
                raise self._typed(operation, name, error) from error
            self._has_worked = True
            return result
        raise AssertionError("the second attempt returns or raises")

    def _typed(self, operation: str, name: str, error: Exception) -> ObjectStoreError:
        """Return the error of a request. If credentials have worked, a renewal may only be late."""
        refusal = self._no_credentials
        if refusal is not None and "credential provider" in str(error):
            found: ObjectStoreError
            found = ObjectStoreDenied(f"{operation} {name}: {refusal.message}", hint=refusal.hint)
        else:
            found = typed_error(operation, name, self.bucket, error)
            if answer_in(error).code not in EXPIRED_CODES:
                return found
        return ObjectStoreUnavailable(found.message, hint=found.hint) if self._has_worked else found

    async def _has_moved(self, error: Exception, region: str) -> bool:
        """Return whether the bucket is in another region than `region`, and use that one."""
        found = answer_in(error).region
        if "redirect without LOCATION" in str(error):
            assert self._settings is not None
            found = await asyncio.to_thread(self._settings.region_of, self._url("objects"))
        if found and found != self.region:
            self.region = found
            self._clients = {}
        return bool(found) and found != region

    async def _open(self, use: Use) -> Obstore:
        async with self._opening:
            if use not in self._clients:
                self._clients[use] = await asyncio.to_thread(self._client, use)
            return self._clients[use]

    def _client(self, use: Use) -> Obstore:
        self._obstore = import_obstore()
        importlib.import_module("obstore.exceptions")
        self._settings = self._settings or AwsSettings(self.profile)
        self.region = self.region or self._settings.region
        url = self._url(use)
        options: ClientConfig = {
            "allow_http": True,
            "connect_timeout": timedelta(seconds=CONNECT_TIMEOUT_S),
            "timeout": REQUEST_TIMEOUT,
        }
        if authorities := self._settings.authorities():
            options["root_certificate"] = authorities
        make = importlib.import_module("obstore.store").S3Store
        try:
            client: Obstore = make(
                self.bucket,
                config={
                    "endpoint": url,
                    "aws_endpoint_url_s3": url,  # or the environment would decide
                    "virtual_hosted_style_request": True,  # the URL contains the bucket
                    "region": self.region,
                    "unsigned_payload": is_protected(url),
                    "disable_bulk_delete": use == "single deletions",
                    "skip_signature": self.anonymous,
                },
                credential_provider=None if self.anonymous else self._credentials,
                client_options=options,
                retry_config={"max_retries": 0},
            )
        except Exception as error:
            reason = str(error).partition("\n")[0]
            message = f"the settings for S3 are invalid: {reason}"
            hint = "check the AWS_ variables, such as AWS_CA_BUNDLE, and ~/.aws/config"
            raise ObjectStoreDenied(message, hint=hint) from error
        return client

    def _url(self, use: Use) -> str:  # noqa: ARG002 - for subclasses
        """Return the URL to which obstore appends `/` and a key."""
        return bucket_url(self.bucket, self.endpoint, self.region)

    async def _credentials(self) -> S3Credential:
        """Return the credentials for obstore, which asks again before they expire."""
        assert self._settings is not None
        self._no_credentials = None
        try:
            return await asyncio.to_thread(self._settings.credentials)
        except ObjectStoreError as error:
            self._no_credentials = error
            raise
