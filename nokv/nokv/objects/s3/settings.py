"""Decide credentials, authorities, proxies and encryption for obstore, botocore and aiohttp.

`botocore` reads the environment, the profiles in `~/.aws`, and the credentials of containers and
machines. It is imported at the first use, because that takes half a second.
"""

from __future__ import annotations

import os
import re
import ssl
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address, ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias
from urllib.parse import urlsplit

from nokv.errors import ObjectStoreDenied, ObjectStoreError
from nokv.objects.s3.errors import EXPIRED_CODES, Answer
from nokv.settings.variables import KEY_VARIABLES, KEYS_ENV, read_variables

if TYPE_CHECKING:
    from obstore.store import S3Credential

_Untyped: TypeAlias = Any
"""botocore has no type annotations."""

REGION_DEFAULT = "us-east-1"

CREDENTIAL_TTL = timedelta(minutes=9)
"""How long obstore may use credentials before it asks again.

obstore asks five minutes earlier, so a refresh has several tries before they expire."""

CREDENTIALS_S = 30.0
"""How long the other clients use them. botocore renews temporary ones minutes early."""

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\w\s+/=]+-----END CERTIFICATE-----")
_YES = ("1", "true", "on", "yes", "y")


class Keys(NamedTuple):
    """Credentials, with the names that botocore's signers read."""

    access_key: str
    secret_key: str
    token: str | None

    def __repr__(self) -> str:
        return f"Keys({self.access_key})"


class Encryption(NamedTuple):
    """How the server must encrypt a new object. An empty field leaves the choice to the bucket."""

    method: str
    kms_key: str
    bucket_key: str

    @property
    def headers(self) -> dict[str, str]:
        """The headers of a request that creates an object."""
        ends = "", "-aws-kms-key-id", "-bucket-key-enabled"
        return self._named(*(f"x-amz-server-side-encryption{end}" for end in ends))

    @property
    def config(self) -> dict[str, str]:
        """The same as settings of obstore."""
        return self._named(
            "aws_server_side_encryption", "aws_sse_kms_key_id", "aws_sse_bucket_key_enabled"
        )

    def _named(self, *names: str) -> dict[str, str]:
        return {name: value for name, value in zip(names, self, strict=True) if value}


def encryption(kms_key: str) -> Encryption:
    """Return the encryption with a volume's or an export's key, or else that of the variables.

    Raises:
        ObjectStoreDenied: the variables ask for SSE-C, or for an unknown method.
    """
    method, kms = _variable("AWS_SERVER_SIDE_ENCRYPTION"), ("aws:kms", "aws:kms:dsse")
    if method not in ("", "AES256", *kms):
        message = f"AWS_SERVER_SIDE_ENCRYPTION={method} is not supported"
        hint = "write aws:kms or AES256; with SSE-C, each client with a token would need the key"
        raise ObjectStoreDenied(message, hint=hint)
    if not kms_key and method != "AES256":
        kms_key = _variable("AWS_SSE_KMS_KEY_ID")
    if kms_key and method not in kms:
        method = kms[0]
    bucket_key = method and _variable("AWS_SSE_BUCKET_KEY_ENABLED").lower()
    bucket_key = bucket_key and str(bucket_key in _YES).lower()
    return Encryption(method, _clean(kms_key, "KMS key"), bucket_key)


def checksum_algorithm() -> str:
    """Return the checksum that each upload must have, as Object Lock requires; "" for none."""
    return _variable("AWS_CHECKSUM_ALGORITHM")


def payer_headers() -> dict[str, str]:
    """Return the header that accepts the charges of Requester Pays, if the user has agreed."""
    pays = _variable("AWS_REQUEST_PAYER").lower() in ("requester", *_YES)
    return {"x-amz-request-payer": "requester"} if pays else {}


def proxy_for(url: str) -> str:
    """Return the URL of the proxy for a server; "" to reach it directly."""

    def named(kind: str) -> str:
        name = f"{kind}_proxy"
        return (os.environ.get(name.upper()) or os.environ.get(name, "")).strip()

    server = urlsplit(url)
    proxy, host = named(server.scheme) or named("all"), server.hostname or ""
    for entry in named("no").lower().replace(",", " ").split():
        if entry in ("*", server.netloc) or f".{host}".endswith(f".{entry.lstrip('.')}"):
            return ""
        with suppress(ValueError):
            if ip_address(host) in ip_network(entry, strict=False):
                return ""
    return proxy if "://" in proxy or not proxy else f"http://{proxy}"


def tls_context(authorities: bytes) -> ssl.SSLContext:
    """Return a context that trusts the system's authorities, and those of a PEM text. It blocks."""
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # obstore accepts these too
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if not any(ssl.get_default_verify_paths()[:2]):  # as with python.org's build for macOS
        from botocore.httpsession import get_cert_path

        context.load_verify_locations(get_cert_path(verify=True))
    if authorities:
        context.load_verify_locations(cadata=_certificates(authorities).decode())
    return context


def _certificates(text: bytes) -> bytes:
    """Return a PEM text without its comments, because `ssl` accepts only ASCII."""
    return b"".join(one + b"\n" for one in _CERTIFICATE.findall(text))


def _variable(name: str) -> str:
    return _clean(os.environ.get(name), f"variable {name}")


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
        self._searching = threading.RLock()
        self._keys: Keys | None = None
        self._expiry: datetime | None = None
        self._searched_s = 0.0
        self._method = ""
        """Where the keys were found: KEYS_ENV, or the name of botocore's provider."""
        self._are_static = False
        """Whether keys without an expiry were found. botocore reads those only once."""
        self.renewals = 0
        """How often the keys have changed."""
        self.has_worked = False
        """Whether the server has accepted a request. The clients set it."""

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

    @property
    def last_keys(self) -> Keys | None:
        """The credentials that were found last, however old they are."""
        return self._keys

    def authorities(self) -> bytes:
        """Return the certificates of private authorities as PEM; b"" if none is configured."""
        path = (self._session.get_config_variable("ca_bundle") or "").strip()
        if not path:
            return b""
        hint = "correct AWS_CA_BUNDLE, or ca_bundle in ~/.aws/config"
        try:
            found = _certificates(text := Path(path).expanduser().read_bytes())
        except OSError as error:
            message = f"cannot read the certificates in {path}: {error.strerror}"
            raise ObjectStoreDenied(message, hint=hint) from None
        if text and not found:
            raise ObjectStoreDenied(f"{path} has no certificate in the format PEM", hint=hint)
        return found

    def credentials(self) -> S3Credential:
        """Return the current credentials for obstore. Renew them if they are about to expire."""
        key, secret, token = self._search()
        limit = datetime.now(UTC) + CREDENTIAL_TTL
        return {
            "access_key_id": key,
            "secret_access_key": secret,
            "token": token,
            "expires_at": min(self._expiry or limit, limit),
        }

    @property
    def recent_keys(self) -> Keys | None:
        """The credentials, unless they must be read again. It does not block."""
        return self._keys if time.monotonic() < self._searched_s + CREDENTIALS_S else None

    def keys(self) -> Keys:
        """Return the credentials, which are read again after CREDENTIALS_S."""
        with self._searching:
            return self.recent_keys or self._search()

    def renew(self, refusal: Answer) -> None:
        """Read the credentials again after the server has refused a request. See `renewals`."""
        refused_s = time.monotonic()
        with self._searching, suppress(ObjectStoreError):
            if self._searched_s < refused_s:  # or another thread has just done so
                self._search(anew=refusal.blames_key)

    def awaits_renewal(self, refusal: Answer) -> bool:
        """Return whether to repeat a refused request, because new keys may only be late."""
        can_change = self._method != "env" or refusal.code in EXPIRED_CODES
        return self.has_worked and refusal.blames_key and can_change

    def _search(self, *, anew: bool = False) -> Keys:
        """Find the keys. If that fails, as while a file is rewritten, keep those that are valid."""
        with self._searching:
            begun_s = time.monotonic()
            try:
                found = self._keys_in_file() or self._keys_of_botocore(anew=anew)
                self.renewals += self._keys not in (None, found)
                self._keys = found
            except Exception as error:
                if not self._keys or (self._expiry and self._expiry <= datetime.now(UTC)):
                    if isinstance(error, ObjectStoreDenied):
                        raise
                    raise ObjectStoreDenied(f"no AWS credentials: {error}") from error
            self._searched_s = begun_s
            return self._keys

    def _keys_in_file(self) -> Keys | None:
        path, found = os.environ.get(KEYS_ENV, "").strip(), {}
        if path and not self._profile:
            with suppress(OSError):  # systemd may have read it with root's rights
                found = read_variables(Path(path).expanduser())
        keys = _clean_keys(*(found.get(name, "") for name in KEY_VARIABLES))
        if keys.access_key and keys.secret_key:
            self._method, self._expiry = KEYS_ENV, None
            return keys
        return self._keys if self._method == KEYS_ENV else None

    def _keys_of_botocore(self, *, anew: bool) -> Keys:
        if anew or self._are_static:
            self._session = _session(self._profile)
        found = self._session.get_credentials()
        if found is None:
            path = os.environ.get(KEYS_ENV)
            where = f", and none can be read in {path}" if path else ""
            raise ObjectStoreDenied(f"there are no AWS credentials{where}")
        frozen = found.get_frozen_credentials()
        keys = _clean_keys(frozen.access_key, frozen.secret_key, frozen.token)
        expiry = getattr(found, "_expiry_time", None)
        self._method = found.method
        self._expiry = expiry and expiry.astimezone(UTC)  # obstore refuses dateutil's zones
        # A program that prints lasting keys may ask its user each time.
        self._are_static |= not expiry and (bool(keys.token) or found.method != "custom-process")
        return keys

    def s3_client(self, **arguments: object) -> _Untyped:
        """Return a client of botocore that signs with `keys`. See its `create_client`."""
        from botocore.credentials import Credentials

        credentials, session = Credentials("", ""), _session(self._profile)
        credentials.get_frozen_credentials = self.keys
        provider = SimpleNamespace(load_credentials=lambda: credentials)
        session.register_component("credential_provider", provider)
        return session.create_client("s3", **arguments)


def _clean_keys(key: str, secret: str, token: str | None) -> Keys:
    return Keys(
        _clean(key, "access key id"), secret.strip(), _clean(token, "session token") or None
    )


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
