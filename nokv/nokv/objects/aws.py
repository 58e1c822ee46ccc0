"""The AWS settings of this process, found where the AWS tools look for them.

`botocore` reads the environment, the profiles in `~/.aws`, and the credentials of containers and
machines. It is imported at the first use, because that takes half a second.
"""

from __future__ import annotations

import os
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from nokv.errors import ObjectStoreDenied, ObjectStoreError

if TYPE_CHECKING:
    from obstore.store import S3Credential

_Untyped: TypeAlias = Any
"""botocore has no type annotations."""

REGION_DEFAULT = "us-east-1"

CREDENTIAL_TTL = timedelta(minutes=9)
"""How long temporary credentials may be used before they are read again.

obstore asks five minutes earlier, so a refresh has several tries before they expire."""

REGION_TIMEOUT_S = 5.0


class AwsSettings:
    """The settings for requests to S3. All methods may block.

    Args:
        profile: replaces AWS_PROFILE and the keys in the environment, unless it is empty.

    Raises:
        ObjectStoreDenied: the profile does not exist.
        ObjectStoreError: a file of the settings cannot be read.
    """

    def __init__(self, profile: str = "") -> None:
        self._profile = profile
        self._session = _session(profile)
        self._last: S3Credential | None = None
        self.must_search = False
        """Whether `credentials` must ask their source again instead of botocore's cache."""

    @property
    def region(self) -> str:
        """The region for buckets whose own region is unknown."""
        configured = self._session.get_config_variable("region")
        return _clean(os.environ.get("AWS_REGION") or configured, "region") or REGION_DEFAULT

    @property
    def endpoint(self) -> str:
        """URL of the server that the AWS tools use for S3; "" for AWS itself."""
        if self._session.get_config_variable("ignore_configured_endpoint_urls"):
            return ""
        found = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL")
        return (found or self.own_endpoint).strip()

    @property
    def own_endpoint(self) -> str:
        """URL of the server that the profile names for S3; "" if it names none."""
        profile = self._session.get_scoped_config()
        services = self._session.full_config.get("services", {}).get(profile.get("services"), {})
        found: str = services.get("s3", {}).get("endpoint_url") or profile.get("endpoint_url") or ""
        return found.strip()

    @property
    def wants_virtual_hosts(self) -> bool:
        """Whether the AWS tools put the bucket into the host name of every endpoint."""
        section = self._session.get_scoped_config().get("s3")
        return isinstance(section, dict) and section.get("addressing_style") == "virtual"

    def authorities(self) -> bytes:
        """Return the certificates of private authorities as PEM; b"" if none is configured."""
        path = (self._session.get_config_variable("ca_bundle") or "").strip()
        if not path:
            return b""
        try:
            return Path(path).expanduser().read_bytes()
        except OSError as error:
            raise ObjectStoreDenied(
                f"cannot read the certificates in {path}: {error.strerror}",
                hint="correct AWS_CA_BUNDLE, or ca_bundle in ~/.aws/config",
            ) from None

    def credentials(self) -> S3Credential:
        """Return the current credentials. Renew them if they are about to expire."""
        now = datetime.now(UTC)
        try:
            self._last = self._find_credentials(now)
        except Exception as error:
            if not self._last or (self._last["expires_at"] or now) <= now:
                if isinstance(error, ObjectStoreDenied):
                    raise
                raise ObjectStoreDenied(f"no AWS credentials: {error}") from error
        expiry = self._last["expires_at"]
        return self._last | {"expires_at": expiry and min(expiry, now + CREDENTIAL_TTL)}

    def _find_credentials(self, now: datetime) -> S3Credential:
        if self.must_search:
            self._session = _session(self._profile)
        found = self._session.get_credentials()
        if found is None:
            raise ObjectStoreDenied("there are no AWS credentials")
        frozen = found.get_frozen_credentials()
        expiry = getattr(found, "_expiry_time", None)
        # Other programs may renew a token in a file, which botocore reads only once.
        self.must_search = bool(frozen.token) and expiry is None
        if self.must_search:
            expiry = now + CREDENTIAL_TTL
        return {
            "access_key_id": _clean(frozen.access_key, "access key id"),
            "secret_access_key": frozen.secret_key.strip(),
            "token": _clean(frozen.token, "session token") or None,
            "expires_at": expiry and expiry.astimezone(UTC),  # obstore refuses dateutil's zones
        }

    def s3_client(self, **arguments: object) -> _Untyped:
        """Return a client of botocore for S3, with these arguments of `create_client`."""
        return self._session.create_client("s3", **arguments)

    def region_of(self, bucket_url: str) -> str:
        """Return the region that AWS names in a header of each answer; "" without that header.

        AWS redirects requests for a bucket of another region, and obstore hides the headers.
        """
        import urllib.error
        import urllib.request  # it would slow the start of every client

        context = ssl.create_default_context()
        if authorities := self.authorities():
            context.load_verify_locations(cadata=authorities.decode())
        request = urllib.request.Request(bucket_url, method="HEAD")  # noqa: S310 - http or https
        try:
            with urllib.request.urlopen(  # noqa: S310
                request, timeout=REGION_TIMEOUT_S, context=context
            ) as answer:
                headers = answer.headers
        except urllib.error.HTTPError as error:
            headers = error.headers
        except OSError:
            return ""
        return headers.get("x-amz-bucket-region") or ""


def _clean(value: str | None, name: str) -> str:
    """Return a value for a header, without the line end that a file may have left in it."""
    text = (value or "").strip()
    if not (text.isascii() and text.isprintable()):
        message = f"the AWS {name} contains a line break or another invalid character"
        raise ObjectStoreDenied(message, hint="correct it in the AWS_ variables or in ~/.aws")
    return text


def _session(profile: str) -> _Untyped:
    import botocore.exceptions
    import botocore.session

    session = botocore.session.Session(profile=profile or None)
    try:
        session.get_scoped_config()
    except botocore.exceptions.ProfileNotFound as error:
        hint = "add it to ~/.aws/config on this machine" if profile else "correct AWS_PROFILE"
        raise ObjectStoreDenied(str(error), hint=hint) from error
    except botocore.exceptions.BotoCoreError as error:
        raise ObjectStoreError(f"the AWS settings cannot be read: {error}") from error
    return session
