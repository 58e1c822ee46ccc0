"""Turn the errors of Azure into typed ones. Statuses and failed connections are as on S3."""

from __future__ import annotations

import re
from typing import Final

from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreUnavailable,
    ObjectUnreadable,
)
from nokv.objects.s3 import errors as s3

CREDENTIALS_HINT: Final = (
    "check AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, or give this process's identity the role"
    " Storage Blob Data Contributor"
)


def blames_credentials(error: Exception) -> bool:
    """Return whether a denial is for wrong or expired credentials. That of a HEAD has no code."""
    answer = s3.answer_in(error)
    is_refused = answer.status == 403 and answer.code in ("AuthenticationFailed", "")
    return is_refused or answer.status == 401 or "token request" in str(error)


def typed_error(operation: str, name: str, container: str, error: Exception) -> ObjectStoreError:
    """Return the `ObjectStoreError` for an error of obstore."""
    where, answer = f"{operation} {name}", s3.answer_in(error)
    if answer.code == "ContainerNotFound":
        message = f"{where}: container {container} does not exist"
        return ObjectStoreError(message, hint="create it: az storage container create")
    is_gone = operation == "delete" and isinstance(error, FileNotFoundError) and not answer.status
    if answer.code == "BlobNotFound" or is_gone:  # obstore drops the codes inside a batch
        return ObjectMissing(f"{where}: no such object")
    if answer.code in ("BlobArchived", "BlobBeingRehydrated"):
        hint = "rehydrate it: az storage blob set-tier"
        return ObjectUnreadable(f"{where}: the object is archived ({answer.code})", hint=hint)
    if "StartTooLarge" in str(error):  # Azurite accepts a range that begins at the end
        return ObjectCorrupt(f"{where}: it is shorter than the requested range")
    if in_batch := re.search(r"\(code: (\d{3})\)", str(error)):
        error = s3.Refused(answer := s3.Answer(int(in_batch[1]), "", "inside a batch", ""))
    found = s3.typed_error(operation, name, container, error)
    if "token request" in str(error):
        is_passing = isinstance(found, ObjectStoreUnavailable) or answer.status in (404, 410)
        kind = ObjectStoreUnavailable if is_passing else ObjectStoreDenied
        return kind(f"{found.message} (while asking for an identity)", hint=CREDENTIALS_HINT)
    if isinstance(found, ObjectMissing):  # a 404 that is not Azure's
        return ObjectStoreError(f"{where}: status 404", hint="check the endpoint and the proxy")
    if isinstance(found, ObjectStoreDenied):
        of_tls = found.hint.replace("AWS_CA_BUNDLE", "SSL_CERT_FILE")
        found.hint = CREDENTIALS_HINT if answer.status else of_tls
    return found
