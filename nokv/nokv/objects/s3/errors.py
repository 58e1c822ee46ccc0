"""Turn obstore's errors into typed ones that name the cause.

obstore has few classes of errors. Their text contains the server's answer, or for a failed
connection a dump of the underlying errors, which names the reason.
"""

from __future__ import annotations

import html
import re
from typing import NamedTuple

from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreFull,
    ObjectStoreUnavailable,
    ObjectUnreadable,
)

_DUMP = "\n\nDebug source:\n"
_STATUS = re.compile(r"status code: (\d{3}) ?([^:]*): ?(.*)", re.DOTALL)
_REGION = re.compile(r"<Region>([\w-]+)</Region>|expecting '([\w-]+)'")
_REASON = re.compile(r'message: "(.*?)"|error: "(.*?)"')
"""The operating system's or the resolver's reason for a failed connection."""
_TEXT_MAX = 300
"""Maximum length of a server's message in an error."""

_PASSING_CODES = frozenset(
    {"SlowDown", "RequestTimeout", "InternalError", "ServiceUnavailable", "OperationAborted"}
    | {"Throttling", "ThrottlingException"}
    | {"IncompleteBody", "BadDigest", "XAmzContentSHA256Mismatch", "XAmzContentChecksumMismatch"}
)
"""The last four report a body that was cut or damaged on its way."""
EXPIRED_CODES = frozenset({"ExpiredToken", "TokenRefreshRequired"})
_KEY_CODES = frozenset(
    {
        "InvalidAccessKeyId",
        "SignatureDoesNotMatch",
        "InvalidToken",
        "InvalidTokenId",
        *EXPIRED_CODES,
    }
    | {"XAdminUserNotFound"}  # versitygw's for unknown keys
)
_DENIED_CODES = frozenset({"Forbidden", "AllAccessDisabled", "AccountProblem", *_KEY_CODES})
ARCHIVED_CODE = "InvalidObjectState"
_CLOCK = "set the clock of this machine: timedatectl"
_PERMISSIONS = "check the AWS credentials of this process, and what they permit"
_OTHER_CAUSES = {
    "put": "; if the bucket demands a KMS key, name it with --kms-key or nokv volume encrypt",
    "get": "; a bucket with Requester Pays needs AWS_REQUEST_PAYER=requester",
}
_OTHER_CAUSES |= {"create": _OTHER_CAUSES["put"], "list": _OTHER_CAUSES["get"]}
_ENDPOINT = "check the endpoint"
_FAILED_CONNECTIONS = (
    (
        "UnknownIssuer|unable to get local issuer|self.signed certificate",
        "an unknown authority signed its certificate",
        "name its file: AWS_CA_BUNDLE",
    ),
    ("NotValidForName|is not valid for", "its certificate is for another name", _ENDPOINT),
    ("NotValidYet|is not yet valid", "its certificate is not valid yet", f"renew it, or {_CLOCK}"),
    ("Expired|has expired", "its certificate has expired", f"renew it, or {_CLOCK}"),
    ("InvalidCertificate", "its certificate is invalid", "replace it"),
    (
        "InvalidContentType|WRONG_VERSION_NUMBER",
        "it does not use TLS",
        "write the endpoint with http://",
    ),
)
"""The permanent ones: the words of obstore and of OpenSSL, the reason, and what to do."""


class Answer(NamedTuple):
    """A server's refusal. Fields that it did not send are 0 or empty."""

    status: int
    code: str
    """The error code of S3, such as NoSuchKey."""
    message: str
    region: str
    """The region of the bucket, if the request was signed for another one."""

    @property
    def blames_key(self) -> bool:
        """Whether the credentials are unknown, wrong or expired. Garage has no code for that."""
        is_garage = self.message.startswith(("Forbidden: No such key", "Forbidden: Invalid sign"))
        return self.code in _KEY_CODES or self.status == 401 or is_garage

    @property
    def is_denial(self) -> bool:
        """Whether other credentials might succeed. The answer to a HEAD has no code."""
        is_forbidden = self.status == 403 and self.code != ARCHIVED_CODE
        return self.blames_key or is_forbidden or (self.status == 400 and not self.code)

    @property
    def may_be_race(self) -> bool:
        """Whether MinIO may have refused a PUT only because of a concurrent deletion.

        A deletion removes the empty directories above its object. If a PUT is creating them at that
        moment, MinIO reports the failed mkdir exactly like a missing permission.
        """
        return (self.code, self.message) == ("AccessDenied", "Access Denied.")


class Refused(Exception):
    """The error of a client that does not hide the server's answer in a text."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(answer)
        self.answer = answer


def answer_in(error: Exception) -> Answer:
    """Return the server's answer in a `Refused` or in an error of obstore."""
    if isinstance(error, Refused):
        return error.answer
    text = str(error).partition(_DUMP)[0]
    found = _STATUS.search(text)
    if found is None:
        return Answer(0, "", "", "")
    return parse_answer(int(found[1]), found[2], found[3])


def parse_answer(status: int, reason: str, body: str) -> Answer:
    """Return the refusal in an HTTP response."""
    region = _REGION.search(html.unescape(body))
    message = _element(body, "Message") or ("" if "<" in body else body)
    message = _element(body, "AuthenticationErrorDetail") or message  # Azure's reason
    return Answer(
        status,
        _element(body, "Code"),
        " ".join((message or reason).split())[:_TEXT_MAX],
        region[region.lastindex or 0] if region else "",
    )


def _element(body: str, name: str) -> str:
    found = re.search(f"<{name}>(.*?)</{name}>", body, re.DOTALL)
    return html.unescape(found[1]) if found else ""


def typed_error(operation: str, name: str, bucket: str, error: Exception) -> ObjectStoreError:
    """Return the `ObjectStoreError` for an error of obstore."""
    answer = answer_in(error)
    if not answer.status:
        return _without_answer(f"{operation} {name}", error)
    return refusal(operation, name, bucket, answer)


def refusal(operation: str, name: str, bucket: str, answer: Answer) -> ObjectStoreError:
    """Return the `ObjectStoreError` for a server's answer."""
    where = f"{operation} {name}"
    status, code = answer.status, answer.code
    if code == "NoSuchBucket":
        return ObjectStoreError(
            f"{where}: bucket {bucket} does not exist", hint="create it, or check its name"
        )
    if code == "NoSuchKey" or (status == 404 and operation == "head"):
        return ObjectMissing(f"{where}: no such object")
    if status == 416:
        return ObjectCorrupt(f"{where}: it is shorter than the requested range")
    if code == ARCHIVED_CODE:
        hint = "restore it from the archive, for example with aws s3api restore-object"
        return ObjectUnreadable(f"{where}: the object is archived ({code})", hint=hint)
    text = f"{where}: {code or status} {answer.message}"
    if code == "RequestTimeTooSkewed":
        return ObjectStoreDenied(text, hint=_CLOCK)
    if "no space left" in text.lower() or "StorageFull" in code or "Quota" in code:
        return ObjectStoreFull(text)
    if code == "AccessDenied":
        return ObjectStoreDenied(text, hint=_PERMISSIONS + _OTHER_CAUSES.get(operation, ""))
    if code in _DENIED_CODES or status in (401, 403):
        return ObjectStoreDenied(text)
    if code in _PASSING_CODES or status in (408, 429) or (status >= 500 and status != 501):
        return ObjectStoreUnavailable(text)
    return ObjectStoreError(text)


def tls_error(where: str, text: str) -> ObjectStoreDenied | None:
    """Return the error for a failed handshake, if a library's text names a known reason."""
    for words, reason, advice in _FAILED_CONNECTIONS:
        if re.search(words, text):
            return ObjectStoreDenied(f"{where}: no connection, {reason}", hint=advice)
    return None


def _without_answer(where: str, error: Exception) -> ObjectStoreError:
    text, _, dump = str(error).partition(_DUMP)
    dump = dump.rpartition("inner: ")[2]  # the URL is before it
    if denied := tls_error(where, dump):
        return denied
    text = (text.splitlines() or [type(error).__name__])[0]
    if "HTTP error" not in text:
        return ObjectStoreError(f"{where}: {text}")
    reason = "no answer in time" if "kind: Timeout" in dump else "the connection broke"
    if found := _REASON.search(dump):
        reason = found[found.lastindex or 0]
    return ObjectStoreUnavailable(f"{where}: {reason}")
