"""The port for health and metrics."""

from __future__ import annotations

import asyncio
from ipaddress import ip_address
from types import SimpleNamespace

from tests.unit.monitoring.test_http import exchange

from nokv.gateway.server import monitored
from nokv.monitoring import http


def test_other_machines_get_the_pages_but_only_at_the_given_address(monkeypatch):
    monkeypatch.setattr(http, "ip_address", lambda _: ip_address("192.0.2.1"))  # of each peer
    monkeypatch.delattr(http, "_listen_everywhere")

    async def status(page):
        async with monitored(SimpleNamespace(metrics=lambda _: b""), "127.0.0.1:0", []) as address:
            return int((await exchange(address, b"GET /%s HTTP/1.0\r\n\r\n" % page)).split()[1])

    pages = b"healthz", b"metrics", b"readyz"
    assert [asyncio.run(status(page)) for page in pages] == [200, 200, 503]
