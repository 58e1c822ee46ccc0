"""Which certificates of Kubernetes the driver accepts."""

from __future__ import annotations

import datetime as dt
import ssl
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from nokv_csi import kubernetes_api


def strict_context(create=ssl.create_default_context, **options):
    """Return the default context of Python 3.13."""
    context = create(**options)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def issue(name, key, signer, extension):
    now, day = dt.datetime.now(dt.UTC), dt.timedelta(days=1)
    names = (x509.Name.from_rfc4514_string(f"CN={one}") for one in ("authority", name))
    builder = x509.CertificateBuilder(*names, key.public_key(), len(name), now - day, now + day)
    signed = builder.add_extension(extension, critical=False).sign(signer, None)
    return signed.public_bytes(Encoding.PEM)


@pytest.mark.parametrize("is_genuine", [True, False])
def test_an_authority_needs_no_key_identifier_or_key_usage(is_genuine, tmp_path, monkeypatch):
    top, own = Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate()
    host = x509.SubjectAlternativeName([x509.DNSName("localhost")])
    secret = own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    for name, data in {
        "ca.crt": issue("authority", top, top, x509.BasicConstraints(ca=True, path_length=None)),
        "server.pem": issue("server", own, top if is_genuine else own, host) + secret,
        "namespace": b"nokv",
        "token": b"token",
    }.items():
        (tmp_path / name).write_bytes(data)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with HTTPServer(("127.0.0.1", 0), handler) as server, ThreadPoolExecutor() as pool:
        server.socket, server.timeout = tls.wrap_socket(server.socket, server_side=True), 60
        monkeypatch.setattr(ssl, "create_default_context", strict_context)
        monkeypatch.setattr(kubernetes_api, "ACCOUNT", tmp_path)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "localhost")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        pool.submit(server.handle_request)
        if is_genuine:
            assert kubernetes_api.request("GET", "secrets/missing") is None
        else:
            with pytest.raises(ssl.SSLCertVerificationError):
                kubernetes_api.request("GET", "secrets/missing")
