"""Create, revoke and read tokens, which shard 0 keeps (docs/namespace.md: Tokens)."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from msgspec.structs import replace

from nokv.errors import AlreadyExists, InvalidArgument, NotFound, ResultTooLarge
from nokv.state.arguments import check_caller
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import decode_token
from nokv.state.store.txn import Txn
from nokv.types.formats import TOKEN_FORMAT
from nokv.types.limits import (
    SCOPES_MAX,
    TOKEN_KEEP_NS,
    TOKEN_NAME_CHARACTERS_MAX,
    TOKEN_TTL_NS_MAX,
    TOKEN_TTL_NS_MIN,
    TOKENS_A_PAGE,
    TOKENS_MAX,
    UINT63_MAX,
)
from nokv.types.results import Done
from nokv.types.tokens import (
    NEVER,
    CreateToken,
    GetTokens,
    ListTokens,
    RevokeToken,
    Token,
    TokensReply,
    id_of,
)
from nokv.types.values import Caller, ScopeKind

FORGOTTEN_MAX = 16
"""Ended tokens that one `CreateToken` deletes."""

_NAME = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._@:-]{{0,{TOKEN_NAME_CHARACTERS_MAX - 1}}}")
_DIGEST_BYTES = 32
_META = Family.META


def check_name(op: CreateToken | RevokeToken) -> None:
    """Raise InvalidArgument for an invalid name."""
    if _NAME.fullmatch(op.name) is None:
        hint = "use up to 63 letters, digits and . _ @ : -, and begin with a letter or digit"
        raise InvalidArgument("{!r} is not a valid name for a token", op.name[:80], hint=hint)


def check_create(op: CreateToken) -> None:
    """Raise InvalidArgument for an invalid name, hash, user, time to live or scope."""
    check_name(op)
    check_caller(Caller(op.uid, op.gid, op.groups), TOKEN_FORMAT)
    if not op.uid:
        message = "a token cannot be uid 0"
        raise InvalidArgument(message, hint="choose another user")
    if len(op.digest) != _DIGEST_BYTES:
        message = f"a hash must have {_DIGEST_BYTES} bytes, got {len(op.digest)}"
        raise InvalidArgument(message)
    if op.ttl_ns != NEVER and not TOKEN_TTL_NS_MIN <= op.ttl_ns <= TOKEN_TTL_NS_MAX:
        message = f"a token cannot last {op.ttl_ns} ns"
        raise InvalidArgument(message, hint="choose from 1 second to 100 years")
    private = sum(one.kind == ScopeKind.PRIVATE for one in op.scopes)
    if not 1 <= len(op.scopes) - private <= SCOPES_MAX or private > SCOPES_MAX:
        message = f"a token must have 1 to {SCOPES_MAX} scopes, got {len(op.scopes) - private}"
        raise InvalidArgument(message)
    for one in op.scopes:
        in_range = 0 < one.number <= UINT63_MAX and 0 <= one.placed <= UINT63_MAX
        if one.kind not in tuple(ScopeKind) or not in_range:
            message = f"invalid scope {one}"
            raise InvalidArgument(message)


def create_token(ctx: Context, op: CreateToken) -> Done:
    """Store a token, and delete some that ended long ago."""
    txn, number = ctx.txn, id_of(op.digest)
    if ctx.counters.shard:
        message = f"shard 0 keeps the tokens, not shard {ctx.counters.shard}"
        raise InvalidArgument(message)
    if _named(ctx, op.name) is not None:
        hint = f"choose another name, or revoke it: nokv token revoke {op.name}"
        raise AlreadyExists("token {!r} already exists", op.name, hint=hint)
    if load_token(txn, number) is not None:
        message = "another token has the same id"
        raise AlreadyExists(message, hint="try again with a new secret")
    _forget(ctx, ctx.cluster_ns - TOKEN_KEEP_NS, FORGOTTEN_MAX)
    _forget(ctx, ctx.cluster_ns, int(ctx.counters.tokens >= TOKENS_MAX))
    if ctx.counters.tokens >= TOKENS_MAX:
        message = f"the volume has {TOKENS_MAX} tokens"
        raise ResultTooLarge(message, hint="revoke some: nokv token revoke")
    until = NEVER if op.ttl_ns == NEVER else ctx.cluster_ns + op.ttl_ns
    _store(txn, Token(op.name, op.digest, op.uid, op.gid, op.groups, op.scopes, ctx.wall_ns, until))
    txn.set_row(_META, keys.token_name(op.name), keys.pack(number))
    ctx.counters.tokens += 1
    return Done()


def revoke_token(ctx: Context, op: RevokeToken) -> Done:
    """End a token."""
    token = _named(ctx, op.name)
    if token is None:
        message = "token {!r} does not exist, or has ended already"
        raise NotFound(message, op.name, hint="list the tokens: nokv token list")
    _revoke(ctx, token)
    return Done()


def revoke_all(ctx: Context) -> None:
    """End all tokens of a restored volume, because its backup lacks later revocations."""
    for token in list(tokens_of(ctx.txn)):
        if not token.has_ended(ctx.cluster_ns):
            _revoke(ctx, token)


def _revoke(ctx: Context, token: Token) -> None:
    ctx.txn.delete_row(_META, keys.token_end(token.until_cluster_ns, id_of(token.digest)))
    _store(ctx.txn, replace(token, until_cluster_ns=max(ctx.cluster_ns, 1), is_revoked=True))


def _named(ctx: Context, name: str) -> Token | None:
    """Return the token with a name, unless it has ended."""
    row = ctx.txn.get(_META, keys.token_name(name))
    token = None if row is None else load_token(ctx.txn, int.from_bytes(row, "big"))
    return None if token is None or token.has_ended(ctx.cluster_ns) else token


def _store(txn: Txn, token: Token) -> None:
    number = id_of(token.digest)
    txn.set_row(_META, keys.token(number), txn.encode(token))
    if token.until_cluster_ns != NEVER:
        txn.set_row(_META, keys.token_end(token.until_cluster_ns, number), b"")


def _forget(ctx: Context, cluster_ns: int, limit: int) -> None:
    """Delete up to `limit` tokens that had ended at a time, the oldest first."""
    txn, end = ctx.txn, keys.token_end(max(0, cluster_ns + 1), 0)
    for key, _ in list(islice(txn.scan(_META, keys.TOKEN_END_PREFIX, end), limit)):
        number = int.from_bytes(key[-8:], "big")
        token = load_token(txn, number)
        assert token is not None, f"the end of token {number}, which does not exist"
        if txn.get(_META, keys.token_name(token.name)) == keys.pack(number):
            txn.delete_row(_META, keys.token_name(token.name))
        txn.delete_row(_META, key)
        txn.delete_row(_META, keys.token(number))
        ctx.counters.tokens -= 1


# ---------------------------------------------------------------- reads


def load_token(source: Rows, number: int) -> Token | None:
    """Return a token, even if it has ended, or None."""
    row = source.get(_META, keys.token(number)) if 0 < number < 2**64 else None
    return None if row is None else decode_token(row)


def tokens_of(source: Rows, after: int = 0) -> Iterator[Token]:
    """Yield the tokens with an id above `after`."""
    start, end = keys.token(after + 1), keys.after_prefix(keys.TOKEN_PREFIX)
    return (decode_token(row) for _, row in source.scan(_META, start, end))


def last_end(source: Rows) -> int:
    """Return the latest cluster time at which a token ends or ended, or 0."""
    end = keys.after_prefix(keys.TOKEN_END_PREFIX)
    for key, _ in source.scan(_META, keys.TOKEN_END_PREFIX, end, reverse=True):
        return int.from_bytes(key[-16:-8], "big")
    return 0


def next_end(source: Rows, cluster_ns: int) -> int:
    """Return the first cluster time after this one at which a token ends, or 0."""
    end = keys.after_prefix(keys.TOKEN_END_PREFIX)
    for key, _ in source.scan(_META, keys.token_end(cluster_ns + 1, 0), end):
        return int.from_bytes(key[-16:-8], "big")
    return 0


def get_tokens(txn: Txn, _caller: Caller, request: GetTokens) -> TokensReply:
    """Answer `GetTokens`."""
    if len(request.ids) > TOKENS_A_PAGE:
        message = f"ask for at most {TOKENS_A_PAGE} tokens, got {len(request.ids)}"
        raise ResultTooLarge(message)
    found = (load_token(txn.present, number) for number in request.ids)
    return TokensReply(tuple(filter(None, found)), txn.counters.cluster_ns)


def list_tokens(txn: Txn, _caller: Caller, request: ListTokens) -> TokensReply:
    """Answer `ListTokens`."""
    now_ns = txn.counters.cluster_ns
    found = tokens_of(txn.present, min(max(0, request.after), UINT63_MAX))
    kept = (one for one in found if not 0 < one.until_cluster_ns <= now_ns - TOKEN_KEEP_NS)
    page = tuple(islice(kept, TOKENS_A_PAGE + 1))
    return TokensReply(page[:TOKENS_A_PAGE], now_ns, len(page) > TOKENS_A_PAGE)


CHECKS: dict[type, Callable[[Any], None]] = {CreateToken: check_create, RevokeToken: check_name}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    CreateToken: create_token,
    RevokeToken: revoke_token,
}
READS: dict[type, Callable[[Txn, Caller, Any], Any]] = {
    GetTokens: get_tokens,
    ListTokens: list_tokens,
}
