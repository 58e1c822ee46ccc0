"""Mutual TLS: loads the certificate files and creates TLS contexts.

Both sides present a certificate signed by the cluster's authority, which `nokv.wire.identity`
reads. A client with a token needs none. Only TLS 1.3 is accepted (RFC 8446).
"""

from __future__ import annotations

import math
import os
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from nokv.errors import ConfigError
from nokv.types.display import duration

CA_ENV: Final = "NOKV_TLS_CA"
CERT_ENV: Final = "NOKV_TLS_CERT"
KEY_ENV: Final = "NOKV_TLS_KEY"

CLIENT_HINT: Final = (
    f"check the certificates: {CA_ENV} must be the authority of the node's, {CERT_ENV} and"
    f" {KEY_ENV} one that the cluster's authority signed and that is valid (nokv certs client)"
)
NO_TLS_HINT: Final = (
    f"if the cluster has no certificates, unset {CA_ENV}, {CERT_ENV} and {KEY_ENV}, and use no"
    " node.toml with [tls], also not that of the present directory; else check the port"
)
PLAIN_HINT: Final = (
    f"if the cluster uses TLS, name your certificate: {CA_ENV}, {CERT_ENV} and {KEY_ENV}"
    f" (nokv certs client), or with a token {CA_ENV} alone; else look at that node's log"
)

STALLED_S: Final = 2.0
"""A node may end a handshake that has lasted so long, if others wait for its place."""

EXPIRY_WARN_S: Final = 30 * 86_400
"""How long before a certificate expires the warnings begin."""

_NOT_NOW: Final = frozenset({9, 10})
"""X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED."""
_NO_CHECK_TIME: Final = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME."""


class TlsFiles(NamedTuple):
    """PEM files: the trusted authority, the own certificate and its key.

    A client with a token needs only the authority: `TlsFiles(ca, "", "")`.
    """

    ca: str
    cert: str
    key: str


def files_from_environment(environ: Mapping[str, str] | None = None) -> TlsFiles | None:
    """Return the files named in NOKV_TLS_CA, NOKV_TLS_CERT and NOKV_TLS_KEY; None without TLS.

    Raises:
        ConfigError: the authority is missing, or only one of certificate and key is set.
    """
    environ = os.environ if environ is None else environ
    names = (CA_ENV, CERT_ENV, KEY_ENV)
    # A file of variables, unlike a shell, does not replace `~`.
    files = TlsFiles(*(os.path.expanduser(environ.get(name, "").strip()) for name in names))  # noqa: PTH111
    if files.ca and not (files.cert or files.key):
        return files
    return check_files(files, f"{CA_ENV}, {CERT_ENV} and {KEY_ENV}")


def connect_context(files: TlsFiles | None = None) -> ssl.SSLContext | None:
    """Return a client's TLS context, from these files or the environment; None without TLS.

    Raises:
        ConfigError: a file is missing or invalid, or the certificate has expired.
    """
    files = files or files_from_environment()
    if files is None:
        return None
    client_expires_s(files)
    return client_context(files)


def client_expires_s(files: TlsFiles) -> float:
    """Return when a client's certificate expires, since the epoch; inf if that is unknown.

    Raises:
        ConfigError: it is not valid now. A node would only close the connection, without a reason.
    """
    if not (files.cert or files.key):
        return math.inf
    server, trusting = server_context(files), client_context(files)
    trusting.verify_mode = ssl.CERT_NONE
    try:
        return chain_expires_s(shake_hands(server, trusting, of_client=True), files.cert)
    except ssl.SSLError as error:  # the nodes decide about everything else
        if is_untimely(error):
            message = f"{files.cert}: {reason_of(error)}"
            hint = "check the clock, or make another: nokv certs client"
            raise ConfigError(message, hint=hint).passing() from None
        return math.inf


def is_untimely(error: ssl.SSLError) -> bool:
    """Return whether a certificate was refused for its dates, so that the clock may be wrong."""
    return getattr(error, "verify_code", 0) in _NOT_NOW


def chain_expires_s(certificate: Mapping[str, Any], *paths: str) -> float:
    """Return when a certificate or any authority in these PEM files expires, whichever is first."""
    own_s = float(ssl.cert_time_to_seconds(certificate["notAfter"]))
    return min([own_s, *map(authorities_expire_s, paths)])


def authorities_expire_s(path: str) -> float:
    """Return when the first authority in a PEM file expires; inf if none can be read."""
    authorities = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(OSError):
        authorities.load_verify_locations(path)
    return min(map(chain_expires_s, authorities.get_ca_certs()), default=math.inf)


def certificate_expires_s(cert: str, key: str) -> float:
    """Return when a certificate of any authority expires or has expired; inf if it is unusable."""
    with suppress(OSError):
        if found := certificate_in(cert, key):
            return chain_expires_s(found, cert)
    return math.inf


def certificate_in(cert: str, key: str) -> Mapping[str, Any]:
    """Return the fields of a certificate of any authority; empty if it is unusable."""
    files = TlsFiles(cert, cert, key)
    for of_client in (True, False):  # it may be valid for only one side
        with suppress(OSError):
            server, client = server_context(files), client_context(files)
            checking, trusting = (server, client) if of_client else (client, server)
            checking.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
            trusting.verify_mode = ssl.CERT_NONE
            return shake_hands(server, client, of_client=of_client)
    return {}


def expiry_warning(expires_s: float) -> str:
    """Return words such as `expires in 2 d`; an empty string before the warnings begin."""
    left_s = expires_s - time.time()
    if left_s > EXPIRY_WARN_S:
        return ""
    return f"expires in {duration(left_s)}" if left_s > 0 else f"expired {duration(-left_s)} ago"


def check_files(files: TlsFiles, what: str) -> TlsFiles | None:
    """Return the files if all three are set, None if none is. Raises ConfigError otherwise."""
    if not any(files):
        return None
    if not all(files):
        message = f"{what} belong together: one is missing"
        raise ConfigError(message, hint="name all three files, or none")
    return files


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """Return the TLS context for outgoing connections.

    Host names are not checked, because a certificate identifies a node and not its address.

    Raises:
        ConfigError: a file is missing or invalid.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    return _loaded(context, files)


def server_context(files: TlsFiles) -> ssl.SSLContext:
    """Return the TLS context for incoming connections. Raises ConfigError like `client_context`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # connections are long-lived, so resumption is not needed
    return _loaded(context, files)


def _loaded(context: ssl.SSLContext, files: TlsFiles) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    has_certificate = bool(files.cert or files.key)
    for path in files if has_certificate else files[:1]:
        try:
            Path(path).read_bytes()
        except OSError as error:
            hint = "check the path; nokv certs creates these files"
            if isinstance(error, PermissionError):
                hint = f"let uid {os.geteuid()} read it, for example with chown"
            failed = ConfigError(f"{path}: {error.strerror}", hint=hint)
            raise failed.passing(when=isinstance(error, FileNotFoundError)) from None
    try:
        context.load_verify_locations(files.ca)
    except ssl.SSLError as error:
        message = f"{files.ca} contains no certificate of an authority: {reason_of(error)}"
        raise ConfigError(message) from None
    if not has_certificate:
        return context
    try:
        # The empty password makes OpenSSL refuse an encrypted key instead of prompting.
        context.load_cert_chain(files.cert, files.key, password="")
    except ssl.SSLError as error:
        message = f"{files.cert} and {files.key} are not a certificate and its key"
        hint = "both must be in PEM format, and the key must have no passphrase"
        raise ConfigError(f"{message}: {reason_of(error)}", hint=hint) from None
    return context


def server_name(shard: int) -> str | None:
    """Return the server name with which a TLS client asks for a shard; None for shard 0.

    The shards of a node share its ports, and the first frame, which also names one, is encrypted.
    """
    return f"shard-{shard}" if shard else None


def reason_of(error: ssl.SSLError) -> str:
    """Return OpenSSL's short reason for an error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    return (error.reason or str(error)).lower().replace("_", " ")


def shake_hands(
    server: ssl.SSLContext, client: ssl.SSLContext, *, of_client: bool = False
) -> Mapping[str, Any]:
    """Connect two contexts in memory, to check that each accepts the other's certificate.

    Returns the server's certificate, or that `of_client`. Raises ssl.SSLError with the reason if
    one side rejects it.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialer = client.wrap_bio(to_client, to_server)
    listener = server.wrap_bio(to_server, to_client, server_side=True)
    waiting = [dialer, listener]
    for _ in range(8):  # TLS 1.3 needs two rounds
        for side in list(waiting):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            waiting.remove(side)
        if not waiting:
            break
    certificate = (listener if of_client else dialer).getpeercert()
    assert not waiting, "a handshake in memory did not finish"
    assert certificate is not None, "the context requires a certificate"
    return certificate
