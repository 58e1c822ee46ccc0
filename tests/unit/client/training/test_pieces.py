"""Files of pieces: unchanged ones are shared, and each reads back exactly."""

import random

import pytest
from tests.unit.client.loopback import ROOT, served

import nokv
from nokv.client.pieces import read, write
from nokv.client.pieces.read import Piece, read_pieces
from nokv.client.pieces.write import earlier_ranks
from nokv.errors import ObjectCorrupt, ObjectMissing
from nokv.objects.layout import BLOCKS_PREFIX
from nokv.types.limits import BLOCK_BYTES


@pytest.fixture
def fs(tmp_path):
    with served(tmp_path) as address, nokv.connect_sync(address, caller=ROOT) as found:
        yield found


def save(fs, path, pieces, *earlier):
    """Write a file, check it, and return the keys of the pieces that were not shared."""
    written, found = set(), {}

    def writer(key):
        return lambda file: (written.add(key), file.write(pieces[key]))

    def decode(piece, file):
        file.seek(-5, 2)  # as for a zip file
        end, whole = file.read(), bytearray(piece.length)
        file.seek(0)
        assert (file.readinto(whole), file.read(), whole[-5:]) == (piece.length, b"", end)
        found[piece[1:]] = whole

    places = write.write_pieces(fs, path, [(key, writer(key)) for key in pieces], earlier)
    read_pieces(fs, {Piece(path, *place) for place in places.values()}, decode)
    assert [key for key in pieces if found[places[key]] != pieces[key]] == []
    return written


def objects(bucket):
    return [one for one in (bucket / BLOCKS_PREFIX).rglob("*") if one.is_file()]


@pytest.mark.seeds(1)
def test_random_generations(fs, seed, monkeypatch):
    monkeypatch.setattr(write, "APPEND_BYTES_MAX", BLOCK_BYTES)
    monkeypatch.setattr(read, "KEPT_BLOCKS", 3)
    rng, pieces = random.Random(seed), {}
    for step in range(4):
        kept = {key: data for key, data in pieces.items() if rng.random() < 0.7}
        sizes = [0, 9, 5000, 200_000, 300_000, BLOCK_BYTES + 300_000]
        rng.shuffle(sizes)
        pieces = {f"{step}-{size}": rng.randbytes(size) for size in sizes} | kept
        written = save(fs, f"/{step}", pieces, "/missing", f"/{step - 1}")
        assert all(len(kept[key]) < write.SHARED_BYTES_MIN for key in written & kept.keys())
        fs.unlink(f"/{step - 1}", missing_ok=True)


@pytest.mark.parametrize("harm", ["lost object", "corrupt object", "patch", "cut", "other file"])
def test_a_damaged_file_is_not_shared(fs, tmp_path, harm):
    pieces = {"frozen": random.randbytes(BLOCK_BYTES + 600_000)}
    save(fs, "/1", pieces)
    if harm == "lost object":
        max(objects(tmp_path), key=lambda one: one.stat().st_size).unlink()
        with pytest.raises(ObjectMissing):
            read_pieces(fs, [Piece("/1", 0, 9)], lambda _, file: file.read()[0])
    elif harm == "corrupt object":
        max(objects(tmp_path), key=lambda one: one.stat().st_size).write_bytes(bytes(BLOCK_BYTES))
        with pytest.raises(ObjectCorrupt):
            fs.read_bytes("/1")
    elif harm == "patch":
        fs.patch("/1", 7, b"other")
    else:
        fs.truncate("/1", 3 if harm == "other file" else BLOCK_BYTES)
    assert save(fs, "/2", pieces, "/1") == {"frozen"}
    assert not save(fs, "/3", pieces, "/2")


def test_a_rank_opens_other_earlier_files_only_if_the_ranks_have_changed():
    assert [earlier_ranks(7, 8, before) for before in (0, 8, 3)] == [[], [7], [1, 2, 0]]
    assert earlier_ranks(7, 8, 1000) == list(range(7, 23))
