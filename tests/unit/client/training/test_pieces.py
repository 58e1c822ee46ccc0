"""Files of pieces: unchanged ones are shared, and each reads back exactly."""

import random

import pytest
from tests.unit.client.loopback import ROOT, served

import nokv
from nokv.client.cluster.command_stream import CommandStream
from nokv.client.pieces import read, write
from nokv.client.pieces.read import Piece, read_pieces
from nokv.client.pieces.write import earlier_ranks
from nokv.client.sync import run_with
from nokv.errors import AlreadyExists, ObjectCorrupt, ObjectMissing
from nokv.objects.layout import BLOCKS_PREFIX
from nokv.state.ops.contents import copy
from nokv.types.commands import Unlink
from nokv.types.limits import BLOCK_BYTES
from nokv.types.values import At


@pytest.fixture
def address(tmp_path):
    with served(tmp_path) as found:
        yield found


@pytest.fixture
def fs(address):
    with nokv.connect_sync(address, caller=ROOT) as found:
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


@pytest.mark.parametrize("obstacle", ["", "partial copy", "replaced", "partial copy, replaced"])
def test_a_file_takes_one_command_unless_its_copy_is_incomplete(fs, monkeypatch, obstacle):
    pieces = {"frozen": random.randbytes(300_000), "new": random.randbytes(5000)}
    save(fs, "/1", {"frozen": pieces["frozen"]})
    sent, submit, copy_pieces = [], CommandStream.submit, copy._copy_pieces

    def note(stream, op, **how):
        if "replaced" in obstacle and len(sent) == obstacle.count("partial"):
            submit(stream, Unlink(At(), b"1"), timeout_s=30)
        sent.append(type(op).__name__)
        return submit(stream, op, **how)

    monkeypatch.setattr(CommandStream, "submit", note)
    if "partial" in obstacle:
        monkeypatch.setattr(
            copy, "_copy_pieces", lambda *a: copy_pieces(*a[:4], min(a[4], 200_000))
        )
    assert save(fs, "/2", pieces, "/1") == ({*pieces} if "replaced" in obstacle else {"new"})
    assert (sent == ["Atomic"]) == (not obstacle)
    monkeypatch.undo()
    assert save(fs, "/3", pieces, "/2") <= {"new"}
    assert not fs.exists("/2.joined")


def test_a_file_that_exists_is_not_replaced(fs):
    pieces = {"frozen": random.randbytes(300_000)}
    save(fs, "/1", pieces)
    fs.write_bytes("/2", b"other")
    with pytest.raises(AlreadyExists):
        save(fs, "/2", pieces, "/1")
    assert fs.read_bytes("/2") == b"other"


def test_one_client_finds_out_for_all_whether_objects_are_damaged(address, fs, tmp_path):
    save(fs, "/1", {"frozen": random.randbytes(300_000)})
    with nokv.connect_sync(address, caller=ROOT) as other:
        assert not run_with(other, lambda client: write.has_damage(client, "/1"))
        max(objects(tmp_path), key=lambda one: one.stat().st_size).write_bytes(bytes(310_000))
        with pytest.raises(ObjectCorrupt):
            fs.read_bytes("/1")
        assert run_with(other, lambda client: write.has_damage(client, "/1"))
