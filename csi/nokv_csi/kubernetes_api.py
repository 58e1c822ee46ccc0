"""Requests to the API of Kubernetes, from a pod and within its namespace."""

from __future__ import annotations

import os
import ssl
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from typing import Final

import msgspec

from nokv.errors import ConfigError

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S: Final = 30.0


def request(method: str, path: str, body: object = None, *, group: str = "api") -> bytes | None:
    """Return the answer for a path such as `pods/NAME`; None if that object does not exist.

    Raises:
        ConfigError: this is no pod, or Kubernetes refuses the request.
    """
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    if not host or not ACCOUNT.exists():
        raise ConfigError("this is no pod with a service account", hint="install the Helm chart")
    port = int(os.environ["KUBERNETES_SERVICE_PORT"])
    url = f"/{group}/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}"
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
        "Content-Type": "application/json",
    }
    context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    # Python 3.13 demands extensions that the authorities of MicroK8s and older EKS clusters lack.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    connection = HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
    try:
        connection.request(method, url, msgspec.json.encode(body) if body else None, headers)
        answer = connection.getresponse()
        data = answer.read()
    finally:
        connection.close()
    if answer.status == HTTPStatus.NOT_FOUND and method in {"GET", "DELETE"}:
        return None
    if answer.status >= HTTPStatus.MULTIPLE_CHOICES:
        raise ConfigError(f"Kubernetes refused {method} {url}: {data.decode(errors='replace')}")
    return data
