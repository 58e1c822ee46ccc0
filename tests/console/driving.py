"""Start the console and Chromium, and fetch axe-core."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
import shutil
import ssl
import subprocess
import sys
import tarfile
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import cache

from playwright.sync_api import sync_playwright

from nokv.testing.programs import FOLDER

AXE = "4.14.2"
AXE_SHA512 = (
    "POyDiMUcBlYvKLxbdT37keTrHmXPypL5mdSbI3teL1D0hVD4WyRkz/qSZ8xgS+xnHf10W2cd1Ss6VzMWX7cVWA=="
)


@contextmanager
def console(cluster, *options, token=""):
    """Run `nokv console`, and yield the link that it prints. It must log no traceback."""
    folder = cluster.folder
    environ = os.environ | folder.environment | {"XDG_CACHE_HOME": str(folder.path / "cache")}
    environ |= {"NOKV_TOKEN": token} if token else {}
    command = [sys.executable, "-m", "nokv", "console", "--listen", "127.0.0.1:0", *options]
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(
            command, env=environ, stdout=subprocess.PIPE, stderr=log, text=True
        ) as process,
    ):
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()
            process.wait()
            log.seek(0)
            text = log.read()
            assert "Traceback" not in text, text


@contextmanager
def tls_proxy(listen, port, certificate, rewrite):
    """Forward HTTPS from a socket to a port on loopback. `rewrite` edits each request's head."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate.cert, certificate.key)

    async def forward(reader, writer):
        with closing(writer), suppress(OSError, EOFError):
            head = await reader.readuntil(b"\r\n\r\n")
            length = head.lower().partition(b"content-length:")[2].partition(b"\r")[0]
            body = await reader.readexactly(int(length or 0))
            answer, request = await asyncio.open_connection("127.0.0.1", port)
            with closing(request):
                request.write(rewrite(head).replace(b"keep-alive", b"close") + body)
                writer.write(await answer.read())

    async def serve():
        with closing(await asyncio.start_server(forward, sock=listen, ssl=context)):
            await asyncio.to_thread(done.wait)

    done = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(asyncio.run, serve())
        try:
            yield
        finally:
            done.set()
            running.result()


@contextmanager
def chromium():
    """Yield the Chromium of this machine, which can reach only loopback."""
    program = shutil.which("chromium")
    assert program, "install Debian's package chromium"
    only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(
            executable_path=program, args=[only_loopback, "--no-proxy-server"]
        )


@cache
def axe() -> str:
    """Return the script of axe-core, from its package on npm."""
    package = FOLDER / f"axe-core-{AXE}.tgz"
    if not package.exists():
        FOLDER.mkdir(exist_ok=True)
        subprocess.run(["npm", "pack", "--silent", f"axe-core@{AXE}"], cwd=FOLDER, check=True)
    assert hashlib.sha512(package.read_bytes()).digest() == base64.b64decode(AXE_SHA512)
    with tarfile.open(package) as archive:
        return archive.extractfile("package/axe.min.js").read().decode()
