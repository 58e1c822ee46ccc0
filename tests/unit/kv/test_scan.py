"""A store keeps a running digest, and a scan finds what contradicts it or hides rows."""

import os
import random
import signal
import struct
from contextlib import closing

import pytest
from tests.unit.rules import Rule

from nokv.kv import scan as scanning
from nokv.kv import seal
from nokv.kv.digest import digest, total_of
from nokv.kv.errors import ImageDamaged, StoreDamaged
from nokv.kv.image import LmdbImageSource, restore_image, source_pieces
from nokv.kv.lmdb_store import LmdbKV, open_environment, open_trees
from nokv.kv.scan import Finding, scan
from nokv.server.scan_process import ScanFailed, ScanProcess
from nokv.state.store import keys
from nokv.state.store.families import Family

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
BRANCH = 1


def fill(path):
    with closing(LmdbKV(path)) as kv:
        kv.write(Family.DENTRY, [(b"name-%05d" % n, b"value-%05d" % n) for n in range(2000)])
        kv.commit()
    return path


def replace_bytes(path, old, new):
    data = (path / "data.mdb").read_bytes()
    assert old in data
    (path / "data.mdb").write_bytes(data.replace(old, new))


def scanned(path):
    with closing(LmdbKV(path)) as kv, kv.open_reader() as reader:
        return scan(reader)


def image_of(path):
    with closing(LmdbKV(path)) as kv, closing(LmdbImageSource(kv.open_reader())) as source:
        return list(source_pieces(source))


def branch_pages(data):
    starts = range(2 * PAGE_BYTES, len(data), PAGE_BYTES)
    return [at for at in starts if struct.unpack_from("<H", data, at + 10) == (BRANCH,)]


def test_the_running_digest_follows_all_writes_and_images(tmp_path):
    rng = random.Random(1)
    with closing(LmdbKV(tmp_path / "state")) as kv:
        for _ in range(200):
            names = sorted({b"%d" % rng.randrange(30) for _ in range(5)})
            values = (rng.choice([None, b"", rng.randbytes(9), bytes(5000)]) for _ in names)
            kv.write(rng.choice(list(Family)), list(zip(names, values, strict=True)))
            assert kv.digest == total_of(digest(kv)).to_bytes(16)
        kv.commit()
        expected = kv.digest
    restore_image(image_of(tmp_path / "state"), tmp_path / "copy")
    for name in ("state", "copy"):
        assert scanned(tmp_path / name) == Finding("", 0)
        with closing(LmdbKV(tmp_path / name)) as kv:
            assert kv.digest == expected


def test_an_idle_store_writes_nothing(tmp_path):
    before = (fill(tmp_path / "state") / "data.mdb").read_bytes()
    with closing(LmdbKV(tmp_path / "state")) as kv:
        kv.commit()
    assert (tmp_path / "state/data.mdb").read_bytes() == before


def changed_row_is_found_even_after_its_deletion(path):
    replace_bytes(fill(path), b"value-00007", b"value-00008")
    assert scanned(path).damage
    with closing(LmdbKV(path)) as kv:
        kv.write(Family.DENTRY, [(b"name-00007", None)])
        kv.commit()
    assert scanned(path).damage


def changed_row_reaches_no_image(path):
    replace_bytes(fill(path), b"value-00007", b"value-00008")
    with pytest.raises(ImageDamaged):
        image_of(path)


def misdirected_lookup_is_found(path):
    data = bytearray((fill(path) / "data.mdb").read_bytes())
    (at,) = branch_pages(data)
    data[data.index(b"name-0", at) + 6] += 2
    (path / "data.mdb").write_bytes(data)
    assert scanned(path).damage
    image_of(path)  # No row has changed.


def write_of_an_older_build_is_no_damage(path):
    with open_environment(fill(path), readonly=False) as env:
        trees = open_trees(env)
        with env.begin(write=True) as txn:
            txn.put(b"new", b"row", db=trees.families[Family.INODE])
    with closing(LmdbKV(path)) as kv:
        with kv.open_reader() as reader:
            found = scan(reader)
        assert (found.damage, kv.digest) == ("", b"")
        kv.write(Family.INODE, [(b"written", b"during the scan")])
        kv.correct_digest(found.correction)
        assert kv.digest == total_of(digest(kv)).to_bytes(16)


def changed_position_is_not_used(path):
    with closing(LmdbKV(path)) as kv:
        kv.write(Family.META, [(keys.POSITION, b"position 7")])
        kv.commit()
    replace_bytes(path, b"position 7", b"position 5")
    with closing(LmdbKV(path)) as kv, pytest.raises(StoreDamaged):
        kv.check_head()


def killed_scan_is_no_damage(path):
    process = ScanProcess(fill(path))
    process._process.kill()
    with pytest.raises(ScanFailed):
        process.wait()


def one_crash_is_no_damage(path):
    process = ScanProcess(fill(path))
    process._process.send_signal(signal.SIGSEGV)
    assert process.wait() == Finding("", 0)


def test_a_scan_that_crashes_again_has_found_damage(tmp_path):
    path = fill(tmp_path / "state")
    os.truncate(path / "data.mdb", 4 * PAGE_BYTES)
    found = ScanProcess(path).wait()
    assert found.damage
    assert found.correction is None


CASES = {
    "a deletion adds nothing": (
        LmdbKV.write,
        " - family_digest(replaced)",
        "",
        lambda path: test_the_running_digest_follows_all_writes_and_images(path.parent),
    ),
    "rows are not compared": (
        seal.Seal.contradicts,
        "self.is_known",
        "False",
        changed_row_is_found_even_after_its_deletion,
    ),
    "an image is not checked": (
        LmdbImageSource._make_pieces,
        "self._on_damage(CHANGED)",
        "pass",
        changed_row_reaches_no_image,
    ),
    "keys are not looked up": (
        scanning._family_digest,
        " or reader.get(family, key) != value",
        "",
        misdirected_lookup_is_found,
    ),
    "an outdated digest counts": (
        seal.decode,
        "written == commit",
        "True",
        write_of_an_older_build_is_no_damage,
    ),
    "the position has no checksum": (
        seal.head_of,
        "get(keys.POSITION)",
        "None",
        changed_position_is_not_used,
    ),
    "a kill is a crash": (
        ScanProcess.poll,
        "code not in CRASHES",
        "False",
        killed_scan_is_no_damage,
    ),
    "one crash convicts": (ScanProcess.poll, "== ATTEMPTS", ">= 1", one_crash_is_no_damage),
}


@pytest.mark.parametrize("name", CASES)
def test_a_rule_holds_and_is_needed(name, tmp_path_factory):
    *edit, case = CASES[name]
    Rule(*edit, lambda: case(tmp_path_factory.mktemp("scan") / "state")).check_is_needed()
