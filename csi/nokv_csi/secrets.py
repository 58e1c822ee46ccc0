"""Creates the Kubernetes Secrets of a cluster, and renews its certificates.

| Secret | contains |
|---|---|
| NAME-cluster | `id` and `token`; never changed |
| NAME-authority | `ca.crt` and `ca.key`; no pod mounts it |
| NAME-node, NAME-client | `ca.crt`, `tls.crt` and `tls.key` |

Each follows from those above it, so the next run completes an interrupted one.
"""

from __future__ import annotations

import datetime as dt
import os
import secrets
import ssl
import tempfile
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from typing import Final

import msgspec

from nokv.admin import certs
from nokv.errors import ConfigError

PARTS: Final = ("cluster", "authority", "node", "client")
RENEW_DAYS: Final = 120
"""A certificate is replaced when it has fewer days left."""
ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S: Final = 30.0

Data = Mapping[str, bytes]


class _Secret(msgspec.Struct):
    metadata: dict[str, object]
    data: dict[str, bytes] = {}


def changes(found: Mapping[str, Data], now: dt.datetime) -> Iterator[tuple[str, Data]]:
    """Yield the parts that are missing or must be renewed, in the order in which to store them.

    Raises:
        ConfigError: the certificates exist, but the cluster's id and token do not.
    """
    cluster = found.get("cluster")
    if cluster is None:
        if found:
            message = "the Secret with the cluster's id and token is missing"
            hint = f"put it back; to restore a backup, also delete those for {', '.join(found)}"
            raise ConfigError(message, hint=hint)
        cluster = {"id": secrets.token_hex(16).encode(), "token": secrets.token_hex(32).encode()}
        yield "cluster", cluster
    if not {"id", "token"} <= cluster.keys():
        raise ConfigError("the cluster's Secret needs the keys id and token")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        authority = found.get("authority", {})
        left = certs.days_left(authority.get("ca.crt", b""), now)
        if left > certs.LEAF_DAYS and "ca.key" in authority:
            for file in ("ca.crt", "ca.key"):
                (folder / file).write_bytes(authority[file])
        else:
            made = certs.make_authority(folder, cluster["id"].decode().strip())
            authority = {"ca.crt": made.cert.read_bytes(), "ca.key": made.key.read_bytes()}
            yield "authority", authority
        for part in ("node", "client"):
            old = found.get(part, {})
            is_signed = old.get("ca.crt") == authority["ca.crt"]
            if is_signed and certs.days_left(old.get("tls.crt", b""), now) >= RENEW_DAYS:
                continue
            if part == "node":
                made = certs.make_node(folder, None)
            else:
                made = certs.make_client(folder, "kubernetes")
            files = {"ca.crt": made.ca, "tls.crt": made.cert, "tls.key": made.key}
            yield part, {key: path.read_bytes() for key, path in files.items()}


def provide(name: str) -> Iterator[str]:
    """Bring the Secrets in this pod's namespace up to date. Yield the name of each written one.

    Raises:
        ConfigError: this is no pod, or Kubernetes refuses a request. It does so if another run
            wrote a Secret meanwhile.
    """
    stored = {part: one for part in PARTS if (one := _request("GET", f"/{name}-{part}"))}
    found = {part: secret.data for part, secret in stored.items()}
    for part, data in changes(found, dt.datetime.now(dt.UTC)):
        if part in stored:
            _request("PUT", f"/{name}-{part}", _Secret(stored[part].metadata, dict(data)))
        else:
            metadata = {"name": f"{name}-{part}", "labels": {"app.kubernetes.io/name": "nokv"}}
            _request("POST", "", _Secret(dict(metadata), dict(data)))
        yield f"{name}-{part}"


def _request(method: str, path: str, secret: _Secret | None = None) -> _Secret | None:
    """Return the answer of the API for Secrets, or None if GET finds nothing."""
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    if not host or not ACCOUNT.exists():
        raise ConfigError("this is no pod with a service account", hint="install the Helm chart")
    port = int(os.environ["KUBERNETES_SERVICE_PORT"])
    url = f"/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/secrets{path}"
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
        "Content-Type": "application/json",
    }
    context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    connection = HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
    try:
        connection.request(method, url, msgspec.json.encode(secret) if secret else None, headers)
        answer = connection.getresponse()
        body = answer.read()
    finally:
        connection.close()
    if method == "GET" and answer.status == HTTPStatus.NOT_FOUND:
        return None
    if answer.status not in {HTTPStatus.OK, HTTPStatus.CREATED}:
        raise ConfigError(f"Kubernetes refused {method} {url}: {body.decode(errors='replace')}")
    return msgspec.json.decode(body, type=_Secret)
