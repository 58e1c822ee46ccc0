"""The processes of one node, while the admin secret changes."""

from __future__ import annotations

from unittest import mock

import pytest
from tests.unit.server.net.test_token_auth import in_loop

from nokv.errors import DataDirectoryError, NotReady, TokenRefused
from nokv.server.datadir import KEYRING_FILE
from nokv.server.keyring import read_keyring
from nokv.server.net.admin_auth import AdminAuth
from nokv.types.admin_secrets import AdminSecrets
from nokv.types.tokens import hash_secret
from nokv.wire.rpc import RunGc, Status
from nokv.wire.secret import hello_with

BEGUN = AdminSecrets(1, (hash_secret("old"),), hash_secret("new"))
FINISHED = AdminSecrets(2, (*BEGUN.digests, BEGUN.pending), b"")


def identity(cluster="c", secret="old"):
    return mock.Mock(cluster=mock.Mock(cluster=cluster, worker_token=secret))


def process(folder, *answers, is_writer=True):
    ask = mock.AsyncMock(side_effect=answers)
    return AdminAuth(folder, identity(), ask, is_writer=is_writer, has_tls=True)


async def operator(admins, secret):
    """Return a connection that has sent its first request, once that is decided."""
    peer = mock.Mock()
    peer.dismiss.side_effect = lambda _: admins.leave(peer)
    if admins.enter(peer, hello_with(secret.encode(), "", ""), has_certificate=True):
        assert admins.may_send(peer, Status())
        assert not admins.may_send(peer, RunGc(run=True))
    await admins._confirming
    return peer


def errors(peer):
    return [type(call.args[0]) for call in peer.dismiss.call_args_list]


@in_loop
async def test_the_old_secret_ends_in_every_process_and_after_a_restart(tmp_path):
    first, other = process(tmp_path, BEGUN, BEGUN), process(tmp_path, is_writer=False)
    old, new = await operator(first, "old"), await operator(first, "new")
    assert old.confirmed.call_count == new.confirmed.call_count == 1
    first.learn(FINISHED)
    assert (errors(old), errors(new)) == ([TokenRefused], [])
    for admins in (other, process(tmp_path)):
        admins.learn(BEGUN)  # as when the log is replayed
        with pytest.raises(TokenRefused):
            await operator(admins, "old")
    assert read_keyring(tmp_path, identity()).current == "new"
    assert read_keyring(tmp_path, identity("restored", "own")).is_valid(hash_secret("own"))


@in_loop
async def test_a_node_that_has_missed_the_change_serves_no_admin(tmp_path):
    admins = process(tmp_path, NotReady("no leader"), FINISHED)
    for error in (NotReady, TokenRefused):
        peer = await operator(admins, "old")
        assert (errors(peer), peer.confirmed.called) == ([error], False)


@pytest.mark.allow_logs("admin secret")
@in_loop
async def test_a_new_secret_is_accepted_only_once_it_is_stored(tmp_path):
    (tmp_path / f"{KEYRING_FILE}.new").mkdir()
    assert errors(await operator(process(tmp_path, BEGUN), "new")) == [NotReady]


def test_a_damaged_keyring_does_not_bring_the_first_secret_back(tmp_path):
    (tmp_path / KEYRING_FILE).write_text("{")
    with pytest.raises(DataDirectoryError):
        process(tmp_path)
