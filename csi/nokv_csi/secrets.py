"""Creates the Kubernetes Secrets of a cluster, and renews its certificates.

| Secret | contains |
|---|---|
| NAME-cluster | `id` and `token`; never changed |
| NAME-authority | `ca.crt` and `ca.key`; no pod mounts it |
| NAME-node, NAME-client | `ca.crt`, `tls.crt` and `tls.key` |
| NAME-gateway | `gateway.key`, on request; never changed |

Each follows from those above it, so the next run completes an interrupted one.
"""

from __future__ import annotations

import datetime as dt
import secrets
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from nokv.admin import certs
from nokv.errors import ConfigError
from nokv_csi.kubernetes_api import request

PARTS: Final = ("cluster", "authority", "node", "client")
RENEW_DAYS: Final = 120
"""A certificate is replaced when it has fewer days left."""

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


def provide(name: str, *, gateway: bool = False) -> Iterator[str]:
    """Bring the Secrets in this pod's namespace up to date. Yield the name of each written one.

    Raises:
        ConfigError: this is no pod, or Kubernetes refuses a request. It does so if another run
            wrote a Secret meanwhile.
    """
    answers = {part: request("GET", f"secrets/{name}-{part}") for part in PARTS}
    stored = {part: msgspec.json.decode(one, type=_Secret) for part, one in answers.items() if one}
    found = {part: secret.data for part, secret in stored.items()}
    for part, data in changes(found, dt.datetime.now(dt.UTC)):
        if part in stored:
            request("PUT", f"secrets/{name}-{part}", _Secret(stored[part].metadata, dict(data)))
        else:
            _create(f"{name}-{part}", data)
        yield f"{name}-{part}"
    if gateway and request("GET", f"secrets/{name}-gateway") is None:
        _create(f"{name}-gateway", {"gateway.key": secrets.token_hex(32).encode()})
        yield f"{name}-gateway"


def _create(name: str, data: Data) -> None:
    labels = {"app.kubernetes.io/name": "nokv"}
    request("POST", "secrets", _Secret({"name": name, "labels": labels}, dict(data)))
