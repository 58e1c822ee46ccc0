"""A small S3 server in this process, which answers as various servers do.

Each rule may answer a request instead of the server: `refuse` makes one that returns an error.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import ipaddress
import re
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple, TypeAlias
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

VIRTUAL = ".s3.invalid"
"""A host name with this end begins with the bucket. Such requests arrive if the mock is a proxy."""
MODIFIED = "2026-11-21T02:05:44.000Z"
XML = '<?xml version="1.0" encoding="UTF-8"?>\n'
"""MinIO, SeaweedFS and versitygw write it on a line of its own."""
_SERVER = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "server")])


class Request(NamedTuple):
    """A request; `operation` is its name in the documents of S3."""

    operation: str
    bucket: str
    key: str
    query: dict[str, str]
    headers: dict[str, str]
    """With names in lower case."""
    body: bytes

    @property
    def region(self) -> str:
        """The region for which it was signed; "" if it is not signed."""
        found = re.search(r"Credential=[^/]+/\d+/([^/]+)/", self.headers.get("authorization", ""))
        return found[1] if found else ""


class Answer(NamedTuple):
    """An answer of the server."""

    status: int = 200
    body: bytes = b""
    headers: dict[str, str] = {}  # noqa: RUF012 - never changed


Rule: TypeAlias = Callable[[Request], Answer | None]


def error(status: int, code: str, message: str = "a message", **more: str) -> Answer:
    """Return an error answer with further elements, such as Region."""
    elements = {"Code": code, "Message": message, **more}
    inner = "".join(f"<{name}>{escape(text)}</{name}>" for name, text in elements.items())
    return Answer(status, f"{XML}<Error>{inner}</Error>".encode())


def refuse(operations: str, status: int, code: str, message: str = "a message") -> Rule:
    """Return a rule that refuses these operations, separated by spaces."""
    return lambda request: (
        error(status, code, message) if request.operation in operations.split() else None
    )


class S3Mock(ThreadingHTTPServer):
    """The server. `buckets` has the objects, `seen` all requests."""

    daemon_threads = True

    def __init__(self, *rules: Rule, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.rules = list(rules)
        self.buckets: dict[str, dict[str, bytes]] = {"bucket": {}}
        self.seen: list[Request] = []
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"http{'s' if tls else ''}://127.0.0.1:{self.server_address[1]}"

    @property
    def operations(self) -> list[str]:
        """The operations of all requests."""
        return [request.operation for request in self.seen]

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore clients that disconnect."""

    def answer(self, request: Request) -> Answer:
        """Answer a request."""
        self.seen.append(request)
        for rule in self.rules:
            found = rule(request)
            if found is not None:
                return found
        if request.operation == "CreateBucket":
            self.buckets.setdefault(request.bucket, {})
            return Answer()
        objects = self.buckets.get(request.bucket)
        if objects is None:
            return error(404, "NoSuchBucket")
        if request.operation == "ListObjectsV2":
            after = request.query.get("continuation-token") or request.query.get("start-after", "")
            prefix = request.query.get("prefix", "")
            names = [n for n in sorted(objects) if n > after and n.startswith(prefix)]
            return listing(names[:1000], objects, names[999] if len(names) > 1000 else "")
        if request.operation == "DeleteObjects":
            keys = re.findall(r"<Key>(.*?)</Key>", request.body.decode())
            for key in keys:
                objects.pop(key, None)
            rows = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
            return Answer(200, f"<DeleteResult>{rows}</DeleteResult>".encode())
        if request.operation == "DeleteObject":
            objects.pop(request.key, None)
            return Answer(204)
        if request.operation == "PutObject":
            objects[request.key] = request.body
            return Answer(200, headers={"ETag": '"etag"'})
        if request.key not in objects:
            return error(404, "NoSuchKey")
        data, headers = objects[request.key], {"Last-Modified": "Sat, 21 Nov 2026 02:05:44 GMT"}
        if "range" not in request.headers:
            return Answer(200, data, headers)
        first, last = map(int, request.headers["range"].removeprefix("bytes=").split("-"))
        part = data[first : last + 1]
        if not part:
            return error(416, "InvalidRange")
        headers["Content-Range"] = f"bytes {first}-{first + len(part) - 1}/{len(data)}"
        return Answer(206, part, headers)


def listing(names: list[str], objects: dict[str, bytes], token: str = "") -> Answer:
    """Return a page of ListObjectsV2. With a token, it is not the last one."""
    rows = "".join(
        f"<Contents><Key>{name}</Key><LastModified>{MODIFIED}</LastModified>"
        f"<Size>{len(objects[name])}</Size></Contents>"
        for name in names
    )
    more = f"<NextContinuationToken>{token}</NextContinuationToken>" if token else ""
    text = f"<IsTruncated>{str(bool(token)).lower()}</IsTruncated>{more}{rows}"
    return Answer(200, f"{XML}<ListBucketResult>{text}</ListBucketResult>".encode())


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: S3Mock

    def _reply(self) -> None:
        url = urlsplit(self.path)
        host = self.headers["Host"]
        path = f"{host.removesuffix(VIRTUAL)}{url.path}" if host.endswith(VIRTUAL) else url.path
        bucket, _, key = unquote(path).lstrip("/").partition("/")
        query = {
            name: values[0] for name, values in parse_qs(url.query, keep_blank_values=True).items()
        }
        kind = "Object" if key else "Bucket"
        operation = f"{self.command.title()}{kind}"
        if operation == "PutBucket":
            operation = "CreateBucket"
        elif operation == "GetBucket":
            operation = "ListObjectsV2"
        elif self.command == "POST":
            operation = "DeleteObjects"
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        headers = {name.lower(): value for name, value in self.headers.items()}
        answer = self.server.answer(Request(operation, bucket, key, query, headers, body))
        self.send_response(answer.status)
        for name, value in answer.headers.items():
            self.send_header(name, value)
        if answer.headers.keys() & {"Content-Length", "Connection"}:
            self.close_connection = True  # the body may be shorter
        else:
            self.send_header("Content-Length", str(len(answer.body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer.body)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = _reply  # noqa: N815 - http.server's

    def log_message(self, *_: object) -> None:
        """Stay quiet."""


class Authority:
    """A private certificate authority. Its certificate is in `file`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, folder.name[:64])])
        self.file = folder / "authority.pem"
        start = dt.datetime.now(dt.UTC) - dt.timedelta(days=1)
        constraint = x509.BasicConstraints(ca=True, path_length=None)
        self._sign(self.file, self._key, start, 9, constraint)

    def tls(self, host: str = "127.0.0.1", days_from_now: int = 0) -> ssl.SSLContext:
        """Return the server's side of TLS, with a certificate that is valid for a day."""
        start = dt.datetime.now(dt.UTC) + dt.timedelta(days=days_from_now, hours=-1)
        name = (
            x509.IPAddress(ipaddress.ip_address(host)) if host[0].isdigit() else x509.DNSName(host)
        )
        key, file = ec.generate_private_key(ec.SECP256R1()), self._folder / "server.pem"
        self._sign(file, key, start, 1, x509.SubjectAlternativeName([name]))
        with file.open("ab") as out:
            out.write(
                key.private_bytes(
                    serialization.Encoding.PEM,
                    serialization.PrivateFormat.PKCS8,
                    serialization.NoEncryption(),
                )
            )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(file)
        return context

    def _sign(
        self,
        file: Path,
        key: ec.EllipticCurvePrivateKey,
        start: dt.datetime,
        days: int,
        extension: x509.ExtensionType,
    ) -> None:
        made = x509.CertificateBuilder(
            issuer_name=self._name,
            subject_name=self._name if key is self._key else _SERVER,
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=start,
            not_valid_after=start + dt.timedelta(days=days),
        ).add_extension(extension, critical=False)
        signed = made.sign(self._key, hashes.SHA256())
        file.write_bytes(signed.public_bytes(serialization.Encoding.PEM))


@contextlib.contextmanager
def s3_mock(*rules: Rule, tls: ssl.SSLContext | None = None) -> Iterator[S3Mock]:
    """Run a server for the duration of a block."""
    with S3Mock(*rules, tls=tls) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
