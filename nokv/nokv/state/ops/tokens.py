"""Create, renew, revoke and read tokens, which shard 0 keeps (docs/reference/rules.md: Tokens)."""

from __future__ import annotations

import hmac
import re
import struct
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any

from msgspec.structs import replace

from nokv.errors import AlreadyExists, Forbidden, InvalidArgument, NotFound, ResultTooLarge
from nokv.state.arguments import check_caller
from nokv.state.context import Context
from nokv.state.ops.admin_secrets import admin_secrets_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import decode_token, decode_token_limits
from nokv.state.store.txn import Txn
from nokv.types.formats import HISTORY_FORMAT, TOKEN_FORMAT
from nokv.types.limits import (
    HEIRS_MAX,
    SCOPES_MAX,
    TOKEN_CLIENTS_MAX,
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
    NO_LIMITS,
    ContinueToken,
    CreateToken,
    ExtendToken,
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


def check_name(op: CreateToken | ExtendToken | RevokeToken) -> None:
    """Raise InvalidArgument for an invalid name."""
    if _NAME.fullmatch(op.name) is None:
        hint = "use up to 63 letters, digits and . _ @ : -, and begin with a letter or digit"
        raise InvalidArgument("{!r} is not a valid name for a token", op.name[:80], hint=hint)


def check_create(op: CreateToken) -> None:
    """Raise InvalidArgument for an invalid name, hash, user, time to live, limit or scope."""
    check_name(op)
    check_caller(Caller(op.uid, op.gid, op.groups), TOKEN_FORMAT)
    if not op.uid:
        message = "a token cannot be uid 0"
        raise InvalidArgument(message, hint="choose another user")
    if len(op.digest) != _DIGEST_BYTES:
        message = f"a hash must have {_DIGEST_BYTES} bytes, got {len(op.digest)}"
        raise InvalidArgument(message)
    _check_ttl(op.ttl_ns)
    if not 0 <= op.limits.clients <= TOKEN_CLIENTS_MAX or not 0 <= op.limits.share_percent <= 100:
        message = f"invalid limits {op.limits}"
        raise InvalidArgument(message)
    private = sum(one.kind == ScopeKind.PRIVATE for one in op.scopes)
    if not 1 <= len(op.scopes) - private <= SCOPES_MAX or private > SCOPES_MAX:
        message = f"a token must have 1 to {SCOPES_MAX} scopes, got {len(op.scopes) - private}"
        raise InvalidArgument(message)
    for one in op.scopes:
        in_range = 0 < one.number <= UINT63_MAX and 0 <= one.placed <= UINT63_MAX
        if one.kind not in tuple(ScopeKind) or not in_range:
            message = f"invalid scope {one}"
            raise InvalidArgument(message)


def check_extend(op: ExtendToken) -> None:
    """Raise InvalidArgument for an invalid name or time to live."""
    check_name(op)
    _check_ttl(op.ttl_ns)


def _check_ttl(ttl_ns: int) -> None:
    if ttl_ns != NEVER and not TOKEN_TTL_NS_MIN <= ttl_ns <= TOKEN_TTL_NS_MAX:
        message = f"a token cannot last {ttl_ns} ns"
        raise InvalidArgument(message, hint="choose from 1 second to 100 years")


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
    if op.limits != NO_LIMITS:
        txn.set_row(_META, keys.token_limits(number), txn.encode(op.limits))
    if digests := admin_secrets_of(txn).digests:
        txn.set_row(_META, keys.token_seal(number), digests[-1])
    if ctx.counters.format >= HISTORY_FORMAT:
        txn.set_row(_META, keys.granted(number), keys.pack(ctx.version))
    ctx.counters.tokens += 1
    return Done()


def extend_token(ctx: Context, op: ExtendToken) -> Done:
    """Move the end of a token to a later time."""
    token = _need_named(ctx, op.name)
    if (before := token.until_cluster_ns) != NEVER:
        until = NEVER if op.ttl_ns == NEVER else max(before, ctx.cluster_ns + op.ttl_ns)
        ctx.txn.delete_row(_META, keys.token_end(before, id_of(token.digest)))
        _store(ctx.txn, replace(token, until_cluster_ns=until))
    return Done()


def continue_token(ctx: Context, op: ContinueToken) -> Done:
    """Make the caller's token an heir of the first one."""
    txn, number = ctx.txn, ctx.caller.token
    heir, first, last = load_token(txn, number), _proven(txn, op.first), _proven(txn, op.last)
    hint = "connect or mount again"
    if heir is None or first is None or heir.has_ended(ctx.cluster_ns):
        raise Forbidden("one of the tokens is unknown, or has ended", hint=hint)
    heirs = _heirs(txn, first)
    line = id_of(op.first), *heirs
    if number in line:
        return Done()
    if _rights(heir) != _rights(first):
        message = "token {!r} has another user, other groups or other scopes than {!r}"
        raise InvalidArgument(message, heir.name, first.name)
    if last is None or id_of(op.last) not in line or not last.is_renewable(ctx.cluster_ns):
        raise Forbidden("the former token ended too long ago", hint=hint)
    row = b"".join(map(keys.pack, (*heirs, number)[-HEIRS_MAX:]))
    txn.set_row(_META, keys.token_heirs(id_of(op.first)), row)
    return Done()


def _proven(txn: Txn, digest: bytes) -> Token | None:
    """Return the token with exactly this hash. Its id alone is no secret."""
    token = load_token(txn, id_of(digest))
    return token if token is not None and hmac.compare_digest(token.digest, digest) else None


def _rights(token: Token) -> tuple[object, ...]:
    scopes = {one for one in token.scopes if one.kind != ScopeKind.PRIVATE}
    return token.uid, token.gid, {token.gid, *token.groups}, scopes


def revoke_token(ctx: Context, op: RevokeToken) -> Done:
    """End a token."""
    _revoke(ctx, _need_named(ctx, op.name))
    return Done()


def _need_named(ctx: Context, name: str) -> Token:
    token = _named(ctx, name)
    if token is None:
        message = "token {!r} does not exist, or has ended already"
        raise NotFound(message, name, hint="list the tokens: nokv token list")
    return token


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
    """Delete up to `limit` tokens that were over at a time, the oldest first."""
    txn, end = ctx.txn, keys.token_end(max(0, cluster_ns + 1), 0)
    ended = (_ending(txn, key) for key, _ in txn.scan(_META, keys.TOKEN_END_PREFIX, end))
    for token in list(islice((one for one in ended if _is_over(txn, one, cluster_ns)), limit)):
        number = id_of(token.digest)
        if txn.get(_META, keys.token_name(token.name)) == keys.pack(number):
            txn.delete_row(_META, keys.token_name(token.name))
        txn.delete_row(_META, keys.token_end(token.until_cluster_ns, number))
        txn.delete_row(_META, keys.token(number))
        if _heirs(txn, token):
            txn.delete_row(_META, keys.token_heirs(number))
        for key in (keys.token_limits(number), keys.token_seal(number), keys.granted(number)):
            if txn.get(_META, key):
                txn.delete_row(_META, key)
        ctx.counters.tokens -= 1


def _ending(txn: Txn, key: bytes) -> Token:
    token = load_token(txn, int.from_bytes(key[-8:], "big"))
    assert token is not None, f"{key!r} is the end of a token that does not exist"
    return token


def _is_over(source: Rows, token: Token, cluster_ns: int) -> bool:
    """Return whether a token and all its heirs had ended at a time."""
    heirs = filter(None, (load_token(source, one) for one in reversed(_heirs(source, token))))
    return all(0 < one.until_cluster_ns <= cluster_ns for one in chain([token], heirs))


# ---------------------------------------------------------------- reads


def load_token(source: Rows, number: int) -> Token | None:
    """Return a token, even if it has ended, or None."""
    row = source.get(_META, keys.token(number)) if 0 < number < 2**64 else None
    return None if row is None else decode_token(row)


def _heirs(source: Rows, token: Token) -> tuple[int, ...]:
    row = source.get(_META, keys.token_heirs(id_of(token.digest))) or b""
    return struct.unpack(f">{len(row) // 8}Q", row)


def _reply(txn: Txn, tokens: tuple[Token, ...], *, more: bool = False) -> TokensReply:
    source, heirs, limits, seals = txn.present, [], [], []
    digests = admin_secrets_of(source).digests
    for token in tokens:
        number = id_of(token.digest)
        if some := _heirs(source, token):
            heirs.append((number, some))
        if row := source.get(_META, keys.token_limits(number)):
            limits.append((number, decode_token_limits(row)))
        if digests:
            seals.append(source.get(_META, keys.token_seal(number)) or digests[0])
    now_ns = txn.counters.cluster_ns
    return TokensReply(tokens, now_ns, more, tuple(heirs), tuple(limits), tuple(seals))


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
    return _reply(txn, tuple(filter(None, found)))


def list_tokens(txn: Txn, _caller: Caller, request: ListTokens) -> TokensReply:
    """Answer `ListTokens`."""
    now_ns = txn.counters.cluster_ns
    found = tokens_of(txn.present, min(max(0, request.after), UINT63_MAX))
    kept = (one for one in found if not _is_over(txn.present, one, now_ns - TOKEN_KEEP_NS))
    page = tuple(islice(kept, TOKENS_A_PAGE + 1))
    return _reply(txn, page[:TOKENS_A_PAGE], more=len(page) > TOKENS_A_PAGE)


CHECKS: dict[type, Callable[[Any], None]] = {
    CreateToken: check_create,
    ExtendToken: check_extend,
    RevokeToken: check_name,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    CreateToken: create_token,
    ExtendToken: extend_token,
    ContinueToken: continue_token,
    RevokeToken: revoke_token,
}
READS: dict[type, Callable[[Txn, Caller, Any], Any]] = {
    GetTokens: get_tokens,
    ListTokens: list_tokens,
}
