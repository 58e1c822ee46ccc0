"""Flipped bits that LMDB or the store report with an error that usually has another cause."""

from contextlib import closing
from unittest import mock

import lmdb
import pytest

from nokv.kv import lmdb_store
from nokv.kv.errors import StoreDamaged, StoreFailed
from nokv.kv.lmdb_store import LmdbKV, open_reader
from nokv.kv.scan import scan
from nokv.state.store.families import Family
from nokv_campaign.flips import flip, spans

HEADER_BYTES = 16
LOWER_AT = 12
"""In the header of a page: where its offsets end."""
KEYS = [b"%04d" % number for number in range(100)]


@pytest.fixture
def data(tmp_path):
    kv = LmdbKV(tmp_path / "state")
    kv.write(Family.INODE, [(key, bytes(100)) for key in KEYS])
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


@pytest.mark.parametrize("reverse", [False, True])
def test_a_wrong_key_in_a_branch_page_leads_no_scan_out_of_its_range(data, reverse):
    tens_at = find(data, "branch", "inode", "key") + 2
    flip(data, tens_at, 1 if reverse else 2)  # 0034 becomes 0014, or 0074
    refused = []
    with closing(LmdbKV(data.parent)) as kv:
        for key in KEYS:
            start, end = (b"0", key) if reverse else (key, b"1")
            try:
                rows = list(kv.scan(Family.INODE, start, end, reverse=reverse))
            except StoreDamaged:
                refused.append(key)
            else:
                assert all(start <= found < end for found, _ in rows)
    assert refused


def delete_some(data):
    with closing(LmdbKV(data.parent)) as kv:
        for key in KEYS[:9]:
            kv.write(Family.INODE, [(key, None)])
            kv.commit()


@pytest.mark.parametrize(
    ("span", "byte", "bit"),
    [(("leaf", "main", "header"), 15, 2), (("leaf", "inode", "offsets"), 2, 0)],
    ids=["bad handle", "bad row after a deleted one"],
)
def test_a_flipped_bit_that_fails_a_write_is_damage(data, span, byte, bit):
    flip(data, find(data, *span) + byte, bit)
    with pytest.raises(StoreDamaged):
        delete_some(data)


def test_a_bad_size_in_a_commit_is_damage(data, monkeypatch):
    """LMDB reports it for an empty key in its free list."""
    monkeypatch.setattr(lmdb_store, "put_seal", mock.Mock(side_effect=lmdb.BadValsizeError))
    with pytest.raises(StoreDamaged):
        delete_some(data)


@pytest.mark.more
def test_the_campaign_finds_its_next_bit_in_a_damaged_file(data):
    intact = data.read_bytes()
    firsts = {one[:3]: one for one in spans(intact) if not one.is_record}
    for span in firsts.values():
        for bit in range(8 * min(span.size, HEADER_BYTES)):
            file = bytearray(intact)
            file[span.start + bit // 8] ^= 1 << bit % 8
            assert all(one.start + one.size <= len(file) for one in spans(bytes(file)))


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
