"""Tokens, which give a client one user's rights in a few workspaces: records, commands and reads.

Shard 0 keeps the tokens. A node finds a connection's token by the hash of its secret, and puts the
token's `Grant` into each request. The rules are in docs/reference/rules.md: Tokens.
"""

from __future__ import annotations

import hashlib
import struct
from typing import Annotated, ClassVar, Final

from nokv.types.formats import (
    NAMED_OBJECTS_FORMAT,
    RENEWAL_FORMAT,
    TOKEN_FORMAT,
    TOKEN_LIMITS_FORMAT,
    since,
)
from nokv.types.limits import RENEW_EXPIRED_NS, RENEW_REVOKED_NS
from nokv.types.values import At, Caller, Grant, Lenient, Scope, Strict

SECRET_PREFIX: Final = "nokvt_"  # noqa: S105 - it is public
"""Begins each secret, so that programs and scanners can tell it from the admin secret."""

PRIVATE_PREFIX: Final = b"token-"
"""Followed by the token's label, the name of its private workspace in `/.nokv`."""

NEVER: Final = 0
"""As a token's time to live, or as its end: it lasts until it is revoked."""

LABEL_CHARACTERS: Final = 12
"""A uid has fewer digits."""

NAMED_OBJECT: Final = struct.Struct(">IHHI")
"""Chunk, block, piece and length of an object in `NamedReply`."""

_ID_BASE: Final = 1 << 48
"""Ids lie above all uids, so one number can stand for either."""


def hash_secret(secret: str) -> bytes:
    """Return the hash that the state keeps. A secret is random, so it needs no salt."""
    return hashlib.sha256(secret.encode("utf-8", "replace")).digest()


def id_of(digest: bytes) -> int:
    """Return the id of the token whose secret has this hash."""
    return _ID_BASE + int.from_bytes(digest[:6], "big")


def label_of(token: int) -> str:
    """Return a token's id as it appears in the names of its private workspace and snapshots."""
    return f"{token - _ID_BASE:0{LABEL_CHARACTERS}x}"


class Token(Strict, frozen=True):
    """A token. Key META (b"token/", id)."""

    SINCE: ClassVar[int] = TOKEN_FORMAT

    name: str
    """Unique among the tokens that have not ended."""
    digest: bytes
    uid: int
    gid: int
    groups: tuple[int, ...]
    scopes: tuple[Scope, ...]
    created_wall_ns: int
    until_cluster_ns: int
    """Its end, or NEVER. A revocation sets it."""
    is_revoked: bool = False

    @property
    def caller(self) -> Caller:
        """The caller that replaces the one of each request."""
        grant = Grant(id_of(self.digest), self.name, self.scopes)
        return Caller(self.uid, self.gid, self.groups, grant=grant)

    def has_ended(self, cluster_ns: int) -> bool:
        """Whether it is revoked or has expired."""
        return self.is_revoked or 0 < self.until_cluster_ns <= cluster_ns

    def is_renewable(self, cluster_ns: int) -> bool:
        """Whether its clients may still go on with another token."""
        late_ns = RENEW_REVOKED_NS if self.is_revoked else RENEW_EXPIRED_NS
        return self.until_cluster_ns == NEVER or cluster_ns < self.until_cluster_ns + late_ns


class TokenLimits(Strict, frozen=True):
    """A token's own limits; 0 is the node's default. Key META (b"token-limits/", id).

    They are not fields of `Token` or `Grant`, because released clients decode those strictly.
    """

    clients: int = 0
    share_percent: int = 0
    """Its part of a shard's time while other clients are active."""


NO_LIMITS: Final = TokenLimits()


class Ticket(Strict, frozen=True):
    """Lets one token read a range of one object (`nokv.objects.read_tickets`)."""

    offset: int
    length: int
    seal: bytes


class MakeScope(Strict, frozen=True, tag=98):
    """Let tokens refer to a workspace or clone; operators only. Result: ScopeMade.

    The tree of a placed directory becomes a workspace first. A repetition has the same result.
    """

    SINCE: ClassVar[int] = TOKEN_FORMAT

    at: At


class CreateToken(Strict, frozen=True, tag=99):
    """Shard 0: store a token; operators only. Result: Done."""

    SINCE: ClassVar[int] = TOKEN_FORMAT

    name: str
    digest: bytes
    """`hash_secret` of its secret."""
    uid: int
    gid: int
    groups: tuple[int, ...]
    scopes: tuple[Scope, ...]
    ttl_ns: int
    """In cluster time, or NEVER."""
    limits: Annotated[TokenLimits, since(TOKEN_LIMITS_FORMAT)] = NO_LIMITS


class RevokeToken(Strict, frozen=True, tag=100):
    """Shard 0: end the token that has this name; operators only. Result: Done, or NotFound."""

    SINCE: ClassVar[int] = TOKEN_FORMAT

    name: str


class ExtendToken(Strict, frozen=True, tag=105):
    """Shard 0: let a token that has not ended last longer; operators only. Result: Done."""

    SINCE: ClassVar[int] = RENEWAL_FORMAT

    name: str
    ttl_ns: int
    """From now on, in cluster time, or NEVER. A later end remains."""


class ContinueToken(Strict, frozen=True, tag=106):
    """Shard 0: make the caller's token an heir of one with the same rights. Result: Done.

    A connection that shows both secrets then acts as the first token, for as long as the heir
    lasts. The command needs no session, and may be repeated.
    """

    SINCE: ClassVar[int] = RENEWAL_FORMAT

    first: bytes
    """`hash_secret` of the token with which the client began."""
    last: bytes
    """The hash of the token that it has used so far: the first one, or an heir."""


class ForgetNamed(Strict, frozen=True, tag=107):
    """Delete a session's first page of `ListNamed`, up to an upload; internal. Result: Done."""

    SINCE: ClassVar[int] = NAMED_OBJECTS_FORMAT

    session: int
    last: int


class ScopeMade(Lenient, frozen=True, tag=36):
    """A scope."""

    number: int


class GetTokens(Strict, frozen=True, tag=73):
    """Shard 0: return the tokens with these ids, if they exist; operators only. Reply: TokensReply.

    They may have ended.
    """

    SINCE: ClassVar[int] = TOKEN_FORMAT

    ids: tuple[int, ...]
    """At most TOKENS_A_PAGE."""


class ListTokens(Strict, frozen=True, tag=74):
    """Shard 0: list a page of tokens by their ids; operators only. Reply: TokensReply.

    It includes those that ended within TOKEN_KEEP_NS, and those with a listed heir.
    """

    SINCE: ClassVar[int] = TOKEN_FORMAT

    after: int = 0


class TokensReply(Lenient, frozen=True, tag=47):
    """Tokens."""

    rows: tuple[Token, ...]
    cluster_ns: int
    """Cluster time of the last applied entry."""
    more: bool = False
    heirs: tuple[tuple[int, tuple[int, ...]], ...] = ()
    """The id of each of these tokens that has heirs (`ContinueToken`), with theirs."""
    limits: tuple[tuple[int, TokenLimits], ...] = ()
    """The id of each of these tokens that has its own limits, with those."""
    sealed_by: tuple[bytes, ...] = ()
    """For each row, the hash of the admin secret that was in force at its creation, and seals its
    tickets. Empty until the first change of that secret begins."""


class FindScopes(Strict, frozen=True, tag=75):
    """Return where scopes of this shard are now. Reply: ScopesReply.

    A token finds only its own.
    """

    SINCE: ClassVar[int] = TOKEN_FORMAT

    scopes: tuple[Scope, ...]
    """At most PAGE_MAX."""


class ScopesReply(Lenient, frozen=True, tag=48):
    """One answer for each scope."""

    places: tuple[bytes, ...]
    """The path in this shard, or the name of the snapshot; empty if the scope has ended."""


class ListNamed(Strict, frozen=True, tag=78):
    """List a page of the uploads that a token's session has published. Reply: NamedReply.

    It has only those that the collector has not checked yet. An empty page is the last one.
    """

    SINCE: ClassVar[int] = NAMED_OBJECTS_FORMAT

    session: int
    first: int
    last: int


class NamedReply(Lenient, frozen=True, tag=51):
    """Published uploads, ascending."""

    uploads: tuple[tuple[int, bytes], ...]
    """The number of each, and a NAMED_OBJECT for each object that its publish has named."""
