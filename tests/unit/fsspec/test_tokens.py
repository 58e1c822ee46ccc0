"""A filesystem follows its token's file, and never becomes root by losing its token."""

from __future__ import annotations

import pickle
from collections.abc import Iterator

import pytest
from tests.unit.client.loopback import served
from tests.unit.server.net.test_token_auth import confirming_often
from tests.unit.wire.samples import sample

import nokv
from nokv.admin.start import Wanted
from nokv.errors import TokenRefused
from nokv.fsspec import NokvFileSystem
from nokv.server.datadir import ClusterFile
from nokv.types.admin_secrets import UNCHANGED
from nokv.types.values import Caller, Volume
from nokv.wire.keyring import FetchKeyring, KeyringReply
from nokv.wire.secret import TokenFile, hello_with

__all__ = ["confirming_often"]


@pytest.fixture
def operator(tmp_path, monkeypatch) -> Iterator[nokv.Client]:
    with served(tmp_path) as address:
        monkeypatch.setenv("NOKV_CLUSTER", address)
        with nokv.connect_sync(token="of-the-cluster", caller=Caller()) as fs:
            fs.workspaces.create("/w")
            fs.mkdir("/hidden")
            yield fs
        for one in NokvFileSystem._cache.values():
            one.owner.close()
        NokvFileSystem.clear_instance_cache()


def create(operator: nokv.Client, name: str) -> str:
    return operator.tokens.create(name, read="/w", user=1000).secret


def test_the_cached_filesystem_follows_the_file(operator, tmp_path, monkeypatch) -> None:
    file = tmp_path / "token"
    file.write_text(create(operator, "first"))
    monkeypatch.setenv("NOKV_TOKEN_FILE", str(file))
    fs = NokvFileSystem()
    assert fs.ls("/", detail=False) == ["/w"]
    for text in ("", "nokvt_half", create(operator, "next")):
        file.write_text(text)
        assert NokvFileSystem() is fs
    operator.tokens.revoke("first")
    assert fs.owner.run(fs.owner.client().tokens.own()).name == "next"
    assert NokvFileSystem() is fs


@pytest.mark.parametrize("is_option", [True, False])
def test_a_copy_without_its_token_refuses_to_connect(operator, monkeypatch, is_option) -> None:
    secret = create(operator, "first")
    monkeypatch.setenv("NOKV_TOKEN", secret)
    fs = NokvFileSystem(token=secret) if is_option else NokvFileSystem()
    text, whole, pickled = fs.to_json(include_password=False), fs.to_json(), pickle.dumps(fs)
    assert secret not in f"{text} {fs.to_dict(include_password=False)} {fs!r}"
    assert pickle.loads(pickled) is fs
    assert fs.from_json(text).ls("/", detail=False) == ["/w"]
    monkeypatch.setenv("NOKV_TOKEN", "of-the-cluster")
    refusing = [fs.from_json(text)]
    monkeypatch.delenv("NOKV_TOKEN")
    assert NokvFileSystem().exists("/hidden")
    refusing += [fs.from_json(text), pickle.loads(pickle.dumps(fs.from_json(text)))]
    for copy in (fs.from_json(whole), pickle.loads(pickled)):
        if is_option:
            assert copy.ls("/", detail=False) == ["/w"]
        else:
            refusing.append(copy)
    for copy in refusing:
        with pytest.raises(TokenRefused):
            copy.ls("/")


def test_no_record_shows_its_token() -> None:
    secret = "s3cr3t" * 8
    records = (
        TokenFile("/token", secret, secret),
        hello_with(secret.encode(), "", ""),
        ClusterFile(cluster="c", volume=sample(Volume), worker_token=secret, members=()),
        FetchKeyring(secret),
        KeyringReply(UNCHANGED, (secret,)),
        Wanted._make(("c", secret, (), None, "", False)),
    )
    assert "s3cr3t" not in repr(records)
