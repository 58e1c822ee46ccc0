"""Requests to an S3 bucket through obstore (Rust): settings, region, credentials, typed errors.

obstore does not retry here, because `retry` does so for every store. It is imported at the first
request.
"""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeAlias, TypeVar

from nokv.errors import ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.s3.bucket_urls import bucket_url, check_location, is_protected
from nokv.objects.s3.errors import EXPIRED_CODES, answer_in, typed_error
from nokv.objects.s3.fork_safety import import_obstore
from nokv.objects.s3.interpreter_lock import LockSharing
from nokv.objects.s3.settings import AwsSettings, encryption, payer_headers, proxy_for
from nokv.types.sources import Place

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Credential
    from obstore.store import S3Store as Obstore

_Untyped: TypeAlias = Any
Use: TypeAlias = Literal["objects", "single deletions", "raw listings", "buckets"]
"""The purpose for which a client of obstore is configured."""
T = TypeVar("T")

CONNECT_TIMEOUT_S = 5.0
REQUEST_TIMEOUT = timedelta(hours=1)
"""Overrides obstore's 30 s, which are too short on a slow line. `retry` limits each request."""


def unusable_settings(service: str, error: Exception, hint: str) -> ObjectStoreDenied:
    """Return the error for a client that obstore has refused to make."""
    if "No CA certificates" in str(error):  # obstore needs them even for http://
        message = f"the client for {service} needs CA certificates, and this machine has none"
        hint = "install the package ca-certificates, or correct SSL_CERT_FILE and SSL_CERT_DIR"
        return ObjectStoreDenied(message, hint=hint)
    reason = str(error).partition("\n")[0]
    return ObjectStoreDenied(f"the settings for {service} are invalid: {reason}", hint=hint)


class S3Client:
    """The base of the classes that use a bucket.

    Use it from one event loop. A forked process needs one of its own.

    Args:
        bucket: the bucket's name.
        endpoint: URL of an S3-compatible server, as `bucket_urls` describes it; "" for AWS.
        region: "" for that of the AWS settings. If the server names another one, that is used.
        profile: the AWS profile with the credentials; "" for the usual ones.
        anonymous: do not sign requests.

    Raises:
        InvalidArgument: the bucket or endpoint is invalid.
    """

    IS_EXTERNAL: ClassVar[bool] = True
    """Whether the bucket is that of an import or an export."""

    def __init__(
        self, bucket: str, endpoint: str, region: str, profile: str = "", *, anonymous: bool = False
    ) -> None:
        check_location(bucket, endpoint, is_external=self.IS_EXTERNAL)
        self.bucket = bucket
        self.endpoint = endpoint.rstrip("/")
        self.region = region
        """The bucket's region. After a request that the server accepted, it is the right one."""
        self.profile = profile
        self.anonymous = anonymous
        self._opening = asyncio.Lock()
        self._in_flight = LockSharing()
        self.requests = 0
        self.kms_key = ""
        """The key with which the server encrypts new objects; "" for the default."""
        self._no_credentials: ObjectStoreError | None = None
        """Why the last search for credentials failed."""
        self._obstore: _Untyped = None  # the module
        self._clients: dict[Use, Obstore] = {}
        """The clients for the current region, credentials and KMS key."""
        self._renewals = 0
        """Those of the settings before these clients were made."""

    @cached_property
    def settings(self) -> AwsSettings:
        """The AWS settings. The first use blocks."""
        return AwsSettings(self.profile)

    @property
    def server(self) -> str:
        """Identifies the server, whatever the style of addresses. All of AWS is one server."""
        return Place(self.endpoint, self.bucket, "").server

    async def _ask(
        self,
        operation: str,
        name: str,
        request: Callable[[Obstore], Awaitable[T]],
        *,
        use: Use = "objects",
    ) -> T:
        """Send a request. Repeat it for another region, for new credentials, or after a race.

        Raises:
            ObjectStoreError: the request failed, for whatever reason.
        """
        for last in (False, False, True):
            client = self._clients.get(use) or await self._open(use)
            region, renewals = self.region, self._renewals
            self.requests += 1
            try:
                with self._in_flight:
                    result = await request(client)
            except ObjectStoreError:
                raise
            except Exception as error:
                if not last and (
                    await self._is_renewed(error, renewals)
                    or await self._has_moved(error, region)
                    or (operation == "put" and answer_in(error).may_be_race)
                ):
                    continue
                raise self._typed(operation, name, error) from error
            self.settings.has_worked = True
            return result
        raise AssertionError("the last attempt returns or raises")

    def _typed(self, operation: str, name: str, error: Exception) -> ObjectStoreError:
        """Return the error of a request. If credentials have worked, a renewal may only be late."""
        refusal = self._no_credentials
        if refusal is not None and "credential provider" in str(error):
            found: ObjectStoreError
            found = ObjectStoreDenied(f"{operation} {name}: {refusal.message}", hint=refusal.hint)
        else:
            found = typed_error(operation, name, self.bucket, error)
            if not self.settings.awaits_renewal(answer_in(error)):
                return found
        is_late = self.settings.has_worked
        return ObjectStoreUnavailable(found.message, hint=found.hint) if is_late else found

    async def _is_renewed(self, error: Exception, renewals: int) -> bool:
        """Read the credentials again after a denial. Return whether to repeat the request."""
        answer = answer_in(error)
        if self.anonymous or not answer.is_denial:
            return False
        await asyncio.to_thread(self.settings.renew, answer)
        if self._renewals != self.settings.renewals:
            self._renewals, self._clients = self.settings.renewals, {}  # they cache credentials
        return renewals != self._renewals or answer.code in EXPIRED_CODES

    async def _has_moved(self, error: Exception, region: str) -> bool:
        """Return whether the bucket is in another region than `region`, and use that one."""
        found = answer_in(error).region
        if "redirect without LOCATION" in str(error):
            found = await self._region_in_header()
        if found and found != self.region:
            self.region = found
            self._clients = {}
        return bool(found) and found != region

    async def _region_in_header(self) -> str:
        """Return the region that AWS names in a header of its redirect, which obstore hides."""
        from nokv.objects.s3.presigned_client import HttpClient

        url = self._url("objects")
        http = await asyncio.to_thread(lambda: HttpClient(url, self.settings.authorities()))
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return (await http.send("HEAD", url, {})).headers.get("x-amz-bucket-region", "")
        except OSError:
            return ""
        finally:
            await http.close()

    async def _open(self, use: Use) -> Obstore:
        async with self._opening:
            if use not in self._clients:
                self._clients[use] = await asyncio.to_thread(self._client, use)
            return self._clients[use]

    def _client(self, use: Use) -> Obstore:
        self._obstore = import_obstore()
        importlib.import_module("obstore.exceptions")
        self.region = self.region or self.settings.region
        url = self._url(use)
        options: ClientConfig = {
            "allow_http": True,
            "connect_timeout": timedelta(seconds=CONNECT_TIMEOUT_S),
            "timeout": REQUEST_TIMEOUT,
        }
        if authorities := self.settings.authorities():
            options["root_certificate"] = authorities
        options["proxy_url"] = (proxy := proxy_for(url)) or url
        if not proxy:  # without a proxy to bypass, obstore would read the variables itself
            options["proxy_excludes"] = "*,0.0.0.0/0,::/0"
        encrypted = encryption(self.kms_key).config if use == "objects" else {}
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
                    "request_payer": bool(payer_headers()),
                    **encrypted,
                },
                credential_provider=None if self.anonymous else self._credentials,
                client_options=options,
                retry_config={"max_retries": 0},
            )
        except Exception as error:
            hint = "check the AWS_ variables, such as AWS_CA_BUNDLE, and ~/.aws/config"
            raise unusable_settings("S3", error, hint) from error
        return client

    def _url(self, use: Use) -> str:  # noqa: ARG002 - for subclasses
        """Return the URL to which obstore appends `/` and a key."""
        return bucket_url(self.bucket, self.endpoint, self.region)

    async def _credentials(self) -> S3Credential:
        """Return the credentials for obstore, which asks again before they expire."""
        self._no_credentials = None
        try:
            return await asyncio.to_thread(self.settings.credentials)
        except ObjectStoreError as error:
            self._no_credentials = error
            raise
