"""Check the records of tokens, the indexes of sessions, and the scopes."""

from __future__ import annotations

from collections import Counter

from nokv.state.check.merge_invariants import meta_rows
from nokv.state.ops.gc.collect_objects import counters_of
from nokv.state.store import keys, session_index
from nokv.state.store.records import Session, View, decode_token
from nokv.state.store.txn import Present
from nokv.types.formats import SESSION_INDEX_FORMAT
from nokv.types.tokens import NEVER, id_of


def check_tokens(source: Present, views: dict[int, View], sessions: dict[int, Session]) -> None:
    """Check that each index lists exactly what the records contain."""
    _check_records(source)
    listed = {keys.U64X2.unpack(key) for key, _ in meta_rows(source, keys.TOKEN_SESSION_PREFIX)}
    living = {(one.token, number) for number, one in sessions.items() if one.token and not one.died}
    assert listed == living, f"sessions listed for tokens: {sorted(listed ^ living)[:3]} differ"
    _check_session_index(source, sessions)
    _check_scopes(source, views)


def _check_session_index(source: Present, sessions: dict[int, Session]) -> None:
    is_indexed = counters_of(source).format >= SESSION_INDEX_FORMAT
    live = {number: one for number, one in sessions.items() if is_indexed and not one.died}
    wanted = {key for one in live.items() for key in session_index.keys_of(*one)}
    prefixes = keys.READING_PREFIX, keys.LEASED_PREFIX
    found = {prefix + key for prefix in prefixes for key, _ in meta_rows(source, prefix)}
    assert found == wanted, f"read versions and leases: {sorted(found ^ wanted)[:3]} differ"
    rows = meta_rows(source, keys.TOKEN_COUNT_PREFIX)
    counts = Counter(one.token for one in live.values() if one.token)
    assert {_number(key): _number(row) for key, row in rows} == counts, "counts of sessions"


def _check_records(source: Present) -> None:
    counters = counters_of(source)
    tokens = {_number(key): decode_token(row) for key, row in meta_rows(source, keys.TOKEN_PREFIX)}
    assert counters.tokens == len(tokens), f"{counters.tokens} tokens of {len(tokens)}"
    ends = {keys.U64X2.unpack(key) for key, _ in meta_rows(source, keys.TOKEN_END_PREFIX)}
    timed = {(one.until_cluster_ns, number) for number, one in tokens.items()}
    assert ends == {one for one in timed if one[0] != NEVER}, "the index of the ends of tokens"
    continued = {_number(key) for key, _ in meta_rows(source, keys.TOKEN_HEIRS_PREFIX)}
    assert continued <= tokens.keys(), "a list of heirs has outlived its token"
    limited = {_number(key) for key, _ in meta_rows(source, keys.TOKEN_LIMITS_PREFIX)}
    assert limited <= tokens.keys(), "limits have outlived their token"
    sealed = {_number(key) for key, _ in meta_rows(source, keys.TOKEN_SEAL_PREFIX)}
    assert sealed <= tokens.keys(), "the hash of an admin secret has outlived its token"
    names = {key.decode(): _number(row) for key, row in meta_rows(source, keys.TOKEN_NAME_PREFIX)}
    for name, number in names.items():
        assert number in tokens, f"the name {name!r} has outlived its token"
        assert tokens[number].name == name, f"the name {name!r} leads to another token"
    for number, token in tokens.items():
        assert id_of(token.digest) == number, f"token {token.name!r} has another id"
        is_listed = token.has_ended(counters.cluster_ns) or names.get(token.name) == number
        assert is_listed, f"token {token.name!r} cannot be revoked by its name"


def _check_scopes(source: Present, views: dict[int, View]) -> None:
    """A living view with the number of a scope gives access, so it must be that scope."""
    scopes = {_number(key): _number(row) for key, row in meta_rows(source, keys.SCOPE_PREFIX)}
    for scope, view in scopes.items():
        assert view in views, f"scope {scope} has outlived view {view}"
        assert views[view].scope == scope, f"scope {scope} leads to view {view}, which is another"
    living = Counter(one.scope for one in views.values() if one.scope and not one.dead)
    for scope, count in living.items():
        assert count == 1, f"{count} views are scope {scope}"
        assert scope in scopes, f"a view is scope {scope}, which has no row"
        assert not views[scopes[scope]].dead, f"scope {scope} has not followed to its living view"


def _number(packed: bytes) -> int:
    return int.from_bytes(packed, "big")
