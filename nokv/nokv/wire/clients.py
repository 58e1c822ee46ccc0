"""How a client describes itself, and how an operator lists the connections of one process."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from nokv.types.values import Lenient, Strict

VERSION: Final = "0.6.0"
"""As in pyproject.toml. Reading the package's metadata would slow down each command's start."""

VERSION_MARK: Final = " nokv/"
"""Precedes the version at the end of `Hello.agent`. Older nodes would refuse a new field."""


_AGENT: Final = re.compile(
    rf"(?P<text>.*?)(?: id/(?P<id>[0-9a-f]{{12}}))?(?:{VERSION_MARK}(?P<version>\S*))?", re.DOTALL
)
_TEXT: Final = re.compile(r"([^/: ]*)(?:/([^: ]*))?\S*(?: (/.*))?", re.DOTALL)


class Agent(NamedTuple):
    """The parts of `Hello.agent`: `PROGRAM/HOST:PID MOUNT id/ID nokv/VERSION`. Any may be empty."""

    text: str
    """All before the id."""
    program: str
    host: str
    mount: str
    id: str
    version: str


def parse_agent(agent: str) -> Agent:
    """Return the parts of a description. Nothing verifies them."""
    whole = _AGENT.fullmatch(agent)
    assert whole is not None, "each text matches"
    parts = _TEXT.fullmatch(whole["text"])
    program, host, mount = parts.groups("") if parts else (whole["text"], "", "")
    return Agent(whole["text"], program, host, mount, whole["id"] or "", whole["version"] or "")


def with_id(text: str, client_id: str) -> str:
    """Return a description with an id, short enough for a hello."""
    return f"{text[:200]} id/{client_id}"


class ListClients(Strict, frozen=True, tag=190):
    """List a page of connections, without the nodes' own; operators only. Reply: ClientsReply."""

    after: int = 0


class Connected(Lenient, frozen=True):
    """One connection."""

    number: int
    host: str
    agent: str
    certificate: str
    """A client's name, `node/NUMBER`, or empty."""
    serial: str
    token: str
    is_operator: bool
    connected_s: float
    requests: int
    requests_per_s: float
    expires_s: float | None = None
    """When the certificate expires, since the epoch."""
    has_old_secret: bool = False


class ClientsReply(Lenient, frozen=True, tag=190):
    """Connections, ascending by number."""

    rows: tuple[Connected, ...]
    more: bool
    revoked: int
    """The number of revocations that the process enforces."""
    has_signer: bool
    """Whether it has passed connections to a signer. Asking any other signer would start it."""
    secret_step: int = 0
    """The `AdminSecrets.step` that the process enforces."""
