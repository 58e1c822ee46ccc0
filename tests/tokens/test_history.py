"""A token reads only the history of its write scopes, from its creation on."""

from unittest.mock import patch

from tests.unit.state.remembering import Remembering
from tests.unit.state.shard import ALICE, at

from nokv.errors import PermissionDenied, ResultTooLarge, VersionNotPinned
from nokv.state.ops import moments
from nokv.types.commands import OpenSession
from nokv.types.moments import HoldMoment, ListMoments
from nokv.types.reads import BodyMap, GetAttr, ReadDir
from nokv.types.tokens import CreateToken, MakeScope, id_of
from nokv.types.values import At, Caller, Grant, Scope, ScopeKind


def granted(kind=ScopeKind.WRITE, number=0):
    """Return a shard, a token for /top/w, and a moment at which that still had a secret."""
    shard = Remembering(number=number)
    shard.mkdir("top", 0o700)
    shard.workspace("top/w")
    shard.mkdir("top/w/d", 0o777)
    for name in "secret", "f":
        shard.create(f"top/w/d/{name}")
    before = shard.record()
    shard.remove("top/w/d/secret")
    scopes, digest = (Scope(kind, shard.do(MakeScope(at("top/w"))).number),), b"d" * 32
    if not number:
        shard.do(CreateToken("agent", digest, ALICE.uid, ALICE.gid, (), scopes, 0))
    return shard, Caller(ALICE.uid, ALICE.gid, grant=Grant(id_of(digest), "agent", scopes)), before


def test_history_begins_with_the_token():
    for number in 0, 1:
        shard, token, before = granted(number=number)
        after, secret = shard.record(), shard.stat("top/w/d/secret", at_version=before)
        for where in at("top/w/d/secret"), At(secret.view, secret.inode):
            assert shard.outcome(GetAttr(where, before), token) is VersionNotPinned
        assert shard.outcome(BodyMap(at("top/w/d/f"), 0, 1, after), token) is None
        assert shard.times("", token) == [after]
        shard.snapshot("top/w", "s")
        shard.roll_back("top/w", "s")
        assert [after, shard.record()] == shard.times("top/w/d/f", token)


def test_a_read_scope_has_no_history():
    shard, token, _ = granted(ScopeKind.READ)
    assert shard.outcome(GetAttr(at("top/w/d"), shard.record()), token) is VersionNotPinned
    for path in "top/w", "outside":
        listed = shard.read(ListMoments(at(path)), token)
        assert (listed.rows, listed.is_on) == ((), False)


def test_a_directory_that_was_closed_since_shows_a_token_no_history():
    shard, token, _ = granted()
    version = shard.record()
    shard.set("top/w/d", mode=0o744)
    page = shard.read(ReadDir(at("top/w/d"), plus=True, at_version=version), token)
    assert [one.attr for one in page.entries] == [None]
    assert shard.outcome(GetAttr(at("top/w/d/f"), version), token) is PermissionDenied


def test_history_follows_no_link_in_a_directory_that_was_closed():
    shard, token, _ = granted()
    shard.symlink("top/w/d/link", b"..")
    shard.set("top/w/d", mode=0o700)
    shard.record()
    shard.set("top/w/d", mode=0o777)
    assert not shard.times("top/w/d/link", token)


def test_tokens_leave_holds_of_history_for_others():
    for limit in "HOLDS_MAX", "HELD_MOMENTS_MAX":
        shard, token, _ = granted()
        shard.session = shard.do(OpenSession(b"t" * 16, 10**9), token, session=0).session
        with patch.object(moments, limit, 4):
            for _ in range(3):
                shard.do(HoldMoment(at("top/w"), shard.record()), token)
            assert shard.fails(HoldMoment(at("top/w"), shard.record()), token) is ResultTooLarge
