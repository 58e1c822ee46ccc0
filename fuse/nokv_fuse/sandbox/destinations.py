"""Decides which addresses a confined command may connect to."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, TypeAlias

from nokv.errors import NotPermitted
from nokv.wire.address import format_address

Address: TypeAlias = IPv4Address | IPv6Address
Endpoint: TypeAlias = tuple[str, int]

HTTPS: Final = 443
METADATA: Final = (
    "fd00:ec2::254",
    "fd00:ec2::23",
    "fd20:ce::254",
    "100.100.100.200",
    "168.63.129.16",
    "metadata.google.internal",
)
"""The services of clouds that hand out credentials, and are not link-local."""

NAT64: Final = ip_network("64:ff9b::/96")
UNICAST: Final = ip_network("2000::/3")
PROTOCOLS: Final = ip_network("192.0.0.0/24")
"""Python before 3.11.10 takes most of these as global."""


async def resolve_host(host: str) -> list[str]:
    """Return the addresses of a host; empty if it has none."""
    with suppress(OSError, UnicodeError):
        found = await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        return [str(one[4][0]) for one in found]
    return []


def is_own_address(address: Address) -> bool:
    """Return whether an address belongs to this machine. It sends nothing."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family) as probe:
        probe.bind((str(address), 0))
        return True
    return address.is_loopback


@dataclass
class Destinations:
    """Port 443 of public addresses and the `allowed` endpoints, but never the cluster."""

    allowed: Collection[Endpoint]
    nodes: Callable[[], Collection[Endpoint]]
    """The present members. Each port of their addresses is closed, except on loopback."""
    stores: Collection[Endpoint]
    bucket: str = ""
    """The volume's bucket, if it may be at AWS, whose addresses are unknown."""
    resolve: Callable[[str], Awaitable[list[str]]] = resolve_host
    is_own: Callable[[Address], bool] = is_own_address

    async def checked(self, host: str, port: int) -> list[str]:
        """Resolve a host once, and return the addresses to connect to.

        Raises:
            NotPermitted: the command may not connect to one of them.
        """
        is_allowed, hint = self.allows(host, port), hint_to_allow(host, port)
        if self._names_store(_name(host), port):
            raise NotPermitted("it is the object store")
        if not is_allowed and port != HTTPS:
            raise NotPermitted(f"only port {HTTPS} is open", hint=hint)
        found, nodes, stores = await asyncio.gather(
            self.resolve(host), self._resolved(self.nodes()), self._resolved(self.stores)
        )
        if not found and _name(host) in {*METADATA, *(_name(one) for one, _ in self.nodes())}:
            raise NotPermitted("it is a node or a metadata service")  # a proxy may resolve it
        machines = {one for one, _ in nodes if not one.is_loopback}
        for address in map(_plain, found):
            if address in machines or self._is_among(address, port, nodes):
                raise NotPermitted("it is a node of the cluster")
            if self._is_among(address, port, stores):
                raise NotPermitted("it is the object store")
            if address.is_link_local or address.is_unspecified or str(address) in METADATA:
                raise NotPermitted(f"{address} is a reserved address")
            if not is_allowed and (not _is_public(address) or self.is_own(address)):
                raise NotPermitted(f"{address} is a private or local address", hint=hint)
        return found

    def allows(self, host: str, port: int) -> bool:
        """Return whether the user has named a server."""
        return (_name(host), port) in {(_name(one), number) for one, number in self.allowed}

    def _names_store(self, host: str, port: int) -> bool:
        at_aws = rf"({re.escape(self.bucket)}\.)?s3([.-][a-z0-9-]+)*\.amazonaws\.com(\.cn)?"
        return bool(self.bucket and re.fullmatch(at_aws, host)) or any(
            port == number and f".{host}".endswith(f".{_name(one)}") for one, number in self.stores
        )

    async def _resolved(self, endpoints: Collection[Endpoint]) -> set[tuple[Address, int]]:
        hosts = list({host for host, _ in endpoints})
        found = dict(zip(hosts, await asyncio.gather(*map(self.resolve, hosts)), strict=True))
        return {(_plain(one), port) for host, port in endpoints for one in found[host]}

    def _is_among(self, address: Address, port: int, servers: set[tuple[Address, int]]) -> bool:
        """Return whether a server is there. One on this machine may listen on all its addresses."""
        others = [one for one, number in servers if number == port]
        return address in others or (any(map(self.is_own, others)) and self.is_own(address))


def hint_to_allow(host: str, port: int) -> str:
    """Return how to grant a server."""
    return f"to allow it, add --allow {format_address(host, port)}"


def is_internal(address: str) -> bool:
    """Return whether an address is private or local."""
    return not _is_public(_plain(address))


def _name(host: str) -> str:
    return host.lower().removesuffix(".")


def _plain(text: str) -> Address:
    """Return an address, or the IPv4 address that it stands for."""
    address = ip_address(text.partition("%")[0])
    if isinstance(address, IPv6Address) and (address.ipv4_mapped or address in NAT64):
        return IPv4Address(address.packed[-4:])
    return address


def _is_public(address: Address) -> bool:
    if isinstance(address, IPv6Address):
        return address.is_global and address in UNICAST and not address.sixtofour
    return address.is_global and not address.is_multicast and address not in PROTOCOLS
