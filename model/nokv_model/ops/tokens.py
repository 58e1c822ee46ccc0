"""The list of access tokens. `tests/tokens` checks what a token may do."""

from __future__ import annotations

import re
from math import inf

from msgspec.structs import replace

from nokv.errors import AlreadyExists, Forbidden, InvalidArgument, NotFound, ResultTooLarge
from nokv.types import limits
from nokv.types import tokens as t
from nokv.types.results import Done
from nokv.types.values import ScopeKind
from nokv_model.core.state import State
from nokv_model.core.step import Step
from nokv_model.ops.admin_secrets import read_secrets


def check(op: t.CreateToken | t.ExtendToken | t.RevokeToken) -> None:
    """Raise InvalidArgument for an invalid name, time to live, user, hash or scope."""
    is_valid = bool(re.fullmatch(r"[A-Za-z0-9][\w.@:-]*", op.name, re.ASCII))
    is_valid &= len(op.name) <= limits.TOKEN_NAME_CHARACTERS_MAX
    if not isinstance(op, t.RevokeToken) and op.ttl_ns != t.NEVER:
        is_valid &= limits.TOKEN_TTL_NS_MIN <= op.ttl_ns <= limits.TOKEN_TTL_NS_MAX
    if isinstance(op, t.CreateToken):
        shared = [one for one in op.scopes if one.kind != ScopeKind.PRIVATE]
        is_valid &= op.uid > 0 and len(op.digest) == 32 and 1 <= len(shared) <= limits.SCOPES_MAX
        is_valid &= all(one.kind in tuple(ScopeKind) and one.number > 0 for one in op.scopes)
        is_valid &= 0 <= op.limits.clients <= limits.TOKEN_CLIENTS_MAX
        is_valid &= 0 <= op.limits.share_percent <= 100
    if not is_valid:
        raise InvalidArgument("an invalid token")


def create_token(step: Step, op: t.CreateToken) -> Done:
    """Store a token, and forget those that ended long ago."""
    state = step.state
    if step.forest.shard:
        raise InvalidArgument("only shard 0 has tokens")
    if op.name in _by_name(step) or t.id_of(op.digest) in state.tokens:
        raise AlreadyExists("a token has that name or id")
    state.tokens = {number: state.tokens[number] for number in _listed(state, step.cluster_ns)}
    state.heirs = {number: some for number, some in state.heirs.items() if number in state.tokens}
    state.token_limits[t.id_of(op.digest)] = op.limits
    state.secrets_before[t.id_of(op.digest)] = read_secrets(state).digests
    until_ns = op.ttl_ns and step.cluster_ns + op.ttl_ns
    rights = op.uid, op.gid, op.groups, op.scopes
    return _store(state, t.Token(op.name, op.digest, *rights, step.wall_ns, until_ns))


def extend_token(step: Step, op: t.ExtendToken) -> Done:
    """Move the end of a token, but never to an earlier time."""
    token = _living(step, op.name)
    extended = replace(token, until_cluster_ns=op.ttl_ns and step.cluster_ns + op.ttl_ns)
    return _store(step.state, max(token, extended, key=_end_ns))


def revoke_token(step: Step, op: t.RevokeToken) -> Done:
    """End a token now."""
    token = _living(step, op.name)
    return _store(step.state, replace(token, until_cluster_ns=step.cluster_ns, is_revoked=True))


def revoke_all(step: Step) -> None:
    """End every token."""
    for name in _by_name(step):
        revoke_token(step, t.RevokeToken(name))


def continue_token(step: Step, op: t.ContinueToken) -> Done:
    """Make the caller's token an heir of another one."""
    state, number = step.state, t.id_of(op.first)
    by_digest = {one.digest: one for one in state.tokens.values()}
    first, last = by_digest.get(op.first), by_digest.get(op.last)
    heir = state.tokens.get(step.caller.token)
    if first is None or heir is None or _end_ns(heir) <= step.cluster_ns:
        raise Forbidden("an unknown or ended token")
    heirs = state.heirs.get(number, ())
    if heir is first or step.caller.token in heirs:
        return Done()
    if _rights(heir) != _rights(first):
        raise InvalidArgument("the tokens have different rights")
    if last is None or not (last is first or t.id_of(op.last) in heirs):
        raise Forbidden("the last token does not continue the first")
    late_ns = limits.RENEW_REVOKED_NS if last.is_revoked else limits.RENEW_EXPIRED_NS
    if _end_ns(last) + late_ns <= step.cluster_ns:
        raise Forbidden("the last token ended too long ago")
    state.heirs[number] = (*heirs, step.caller.token)[-limits.HEIRS_MAX :]
    return Done()


def read_tokens(state: State, cluster_ns: int, read: t.GetTokens | t.ListTokens) -> t.TokensReply:
    """Return some tokens with their heirs."""
    if isinstance(read, t.ListTokens):
        found = [number for number in _listed(state, cluster_ns) if number > read.after]
    elif len(read.ids) > limits.TOKENS_A_PAGE:
        raise ResultTooLarge("too many ids")
    else:
        found = [number for number in read.ids if number in state.tokens]
    page = found[: limits.TOKENS_A_PAGE]
    heirs = tuple((number, state.heirs[number]) for number in page if number in state.heirs)
    own = tuple((n, state.token_limits[n]) for n in page if state.token_limits[n] != t.NO_LIMITS)
    rows = tuple(state.tokens[one] for one in page)
    first = read_secrets(state).digests[:1]
    seals = tuple((state.secrets_before[one] or first)[-1] for one in page if first)
    return t.TokensReply(rows, cluster_ns, page != found, heirs, own, seals)


def _store(state: State, token: t.Token) -> Done:
    state.tokens[t.id_of(token.digest)] = token
    return Done()


def _end_ns(token: t.Token) -> float:
    return token.until_cluster_ns or inf


def _by_name(step: Step) -> dict[str, t.Token]:
    return {one.name: one for one in step.state.tokens.values() if _end_ns(one) > step.cluster_ns}


def _living(step: Step, name: str) -> t.Token:
    token = _by_name(step).get(name)
    if token is None:
        raise NotFound("no living token has that name")
    return token


def _listed(state: State, cluster_ns: int) -> list[int]:
    """Return the ids of the tokens that were valid recently, themselves or through an heir."""
    since_ns = cluster_ns - limits.TOKEN_KEEP_NS
    recent = {number for number, one in state.tokens.items() if _end_ns(one) > since_ns}
    return sorted(one for one in state.tokens if recent & {one, *state.heirs.get(one, ())})


def _rights(token: t.Token) -> object:
    shared = {one for one in token.scopes if one.kind != ScopeKind.PRIVATE}
    return token.uid, token.gid, set(token.groups) - {token.gid}, shared
