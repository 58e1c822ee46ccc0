"""The errors of S3, and which of them each error of NoKV becomes."""

from __future__ import annotations

from typing import Final

from nokv import errors

_STATUS: Final = {
    "AccessDenied": 403,
    "InvalidAccessKeyId": 403,
    "InvalidObjectState": 403,
    "QuotaExceeded": 403,
    "RequestTimeTooSkewed": 403,
    "SignatureDoesNotMatch": 403,
    "NoSuchBucket": 404,
    "NoSuchKey": 404,
    "NoSuchUpload": 404,
    "BucketAlreadyExists": 409,
    "BucketAlreadyOwnedByYou": 409,
    "BucketNotEmpty": 409,
    "MissingContentLength": 411,
    "PreconditionFailed": 412,
    "InvalidPartNumber": 416,
    "InvalidRange": 416,
    "InternalError": 500,
    "NotImplemented": 501,
    "ServiceUnavailable": 503,
    "SlowDown": 503,
    "InsufficientStorage": 507,
}
"""All other codes have status 400."""

_CODES: Final[dict[type, str]] = {
    errors.TokenRefused: "InvalidAccessKeyId",
    errors.Forbidden: "AccessDenied",
    errors.PermissionDenied: "AccessDenied",
    errors.NotPermitted: "AccessDenied",
    errors.VersionNotPinned: "AccessDenied",  # a link leads out of a snapshot
    errors.ImportedObjectChanged: "InvalidObjectState",
    errors.ObjectUnreadable: "InvalidObjectState",
    errors.FileTooLarge: "EntityTooLarge",
    errors.LinkLimit: "InvalidRequest",
    errors.ResultTooLarge: "InvalidRequest",
    errors.TooLarge: "InvalidRequest",
    errors.QuotaExceeded: "QuotaExceeded",
    errors.SnapshotGone: "NoSuchBucket",
    errors.InvalidArgument: "InvalidArgument",
    errors.TooManyLinks: "InvalidArgument",
    errors.NameTooLong: "KeyTooLongError",
    errors.NotSupported: "NotImplemented",
    errors.CrossesShard: "NotImplemented",
    errors.NoSpace: "InsufficientStorage",
    errors.Overloaded: "SlowDown",
    errors.WindowFull: "SlowDown",
    errors.Delegated: "SlowDown",
    errors.Unavailable: "ServiceUnavailable",
}


class S3Error(Exception):
    """An answer with one of S3's error codes."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.status = _STATUS.get(code, 400)


def translated(error: S3Error | errors.NokvError) -> S3Error:
    """Return the S3 error for an error. If the outcome is unknown, its status is 500 or 503."""
    if isinstance(error, S3Error):
        return error
    code = next((_CODES[kind] for kind in type(error).__mro__ if kind in _CODES), "InternalError")
    return S3Error(code, error.message)


def not_implemented(what: str) -> S3Error:
    """Return the error for a feature of S3 that the gateway lacks."""
    return S3Error("NotImplemented", f"this gateway does not support {what}")
