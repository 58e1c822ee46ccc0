"""Which Secrets are created and renewed."""

from __future__ import annotations

import datetime as dt

import msgspec
import pytest

from nokv.errors import ConfigError
from nokv.server.config import TlsConfig
from nokv.server.tls import load_tls
from nokv_csi.secrets import PARTS, changes, provide


def changed(found, days=0):
    return dict(changes(found, dt.datetime.now(dt.UTC) + dt.timedelta(days=days)))


def check_node(found, folder):
    """A node starts with these files, under any number."""
    for name, data in found["node"].items():
        (folder / name).write_bytes(data)
    files = TlsConfig(ca=f"{folder}/ca.crt", cert=f"{folder}/tls.crt", key=f"{folder}/tls.key")
    assert load_tls(files, found["cluster"]["id"].decode(), 17)
    assert found["node"]["ca.crt"] == found["client"]["ca.crt"] == found["authority"]["ca.crt"]


@pytest.mark.parametrize("stored", range(len(PARTS) + 1))
def test_an_interrupted_run_is_completed(stored, tmp_path):
    found = dict(list(changed({}).items())[:stored])
    rest = changed(found)
    assert tuple(rest) == PARTS[stored:]
    check_node(found | rest, tmp_path)


@pytest.mark.parametrize(("days", "parts"), [(240, ()), (250, PARTS[2:]), (3300, PARTS[1:])])
def test_certificates_are_renewed_before_their_end(days, parts, tmp_path):
    found = changed({})
    renewed = changed(found, days)
    assert tuple(renewed) == parts
    check_node(found | renewed, tmp_path)


def test_a_new_authority_signs_new_certificates(tmp_path):
    found = changed({})
    del found["authority"]
    found |= {"authority": changed(found)["authority"]}  # and then the run was interrupted
    check_node(found | changed(found), tmp_path)


def test_a_lost_id_is_not_invented_again():
    found = changed({})
    del found["cluster"]
    with pytest.raises(ConfigError):
        changed(found)


def test_the_key_of_gateways_is_created_once(monkeypatch):
    stored = {}

    def request(method, path, body=None):
        if method == "POST":
            stored[f"{path}/{body.metadata['name']}"] = msgspec.json.encode(body)
        return stored.get(path)

    monkeypatch.setattr("nokv_csi.secrets.request", request)
    assert list(provide("n")) == [f"n-{part}" for part in PARTS]
    assert list(provide("n", gateway=True)) == ["n-gateway"]
    assert list(provide("n", gateway=True)) == []
