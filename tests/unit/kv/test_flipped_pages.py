"""Flipped bits that LMDB or the store report with an error that usually has another cause."""

import pytest

from nokv.kv import lmdb_store
from nokv.kv.errors import StoreDamaged, StoreFailed
from nokv.kv.lmdb_store import LmdbKV, open_reader
from nokv.kv.scan import scan
from nokv.state.store.families import Family
from nokv_campaign.flips import flip, spans

LOWER_AT = 12
"""In the header of a page: where its offsets end."""


@pytest.fixture
def data(tmp_path):
    kv = LmdbKV(tmp_path / "state")
    kv.write(Family.INODE, [(b"%04d" % number, bytes(100)) for number in range(100)])
    kv.commit()
    kv.close()
    return tmp_path / "state/data.mdb"


def find(data, *what):
    return next(one.start for one in spans(data.read_bytes()) if one[:3] == what)


def test_a_root_page_with_wrong_bounds_is_damage(data):
    flip(data, find(data, "branch", "inode", "header") + LOWER_AT + 1, 7)
    with open_reader(data.parent) as reader:
        assert scan(reader).damage
    with pytest.raises(StoreDamaged):
        LmdbKV(data.parent).get(Family.INODE, b"0000")


@pytest.mark.parametrize(("byte", "bit"), [(0, 7), (7, 0), (7, 1)])
def test_a_flipped_bit_in_the_format_is_damage(data, byte, bit):
    flip(data, find(data, "leaf", "store", "value") + byte, bit)
    with pytest.raises(StoreDamaged):
        LmdbKV(data.parent)


def test_the_next_format_is_no_damage(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(lmdb_store, "FORMAT", lmdb_store.FORMAT + 1)
        LmdbKV(tmp_path / "state").close()
    with pytest.raises(StoreFailed) as refused:
        LmdbKV(tmp_path / "state")
    assert not isinstance(refused.value, StoreDamaged)
