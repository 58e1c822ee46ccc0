"""The index follows every change, holds only what its user may read, and survives everything."""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from tests.unit.client.loopback import served

import nokv
from nokv.agent import Verbs
from nokv.agent.index import field_sets, folder
from nokv.agent.index import index as following
from nokv.agent.index import store as tables
from nokv.client.sync import Client
from nokv.errors import (
    IndexBuilding,
    InvalidArgument,
    NotADirectory,
    NotFound,
    PermissionDenied,
    Unavailable,
    UnknownField,
)
from nokv.types.values import Caller

USER = Caller(1000, 1000)


def found(
    fs: Client, show: str = "n", path: str = "/d", at: str | None = None
) -> dict[str, object]:
    """Return the first field of each file."""
    rows = Verbs(fs, at=at).find(path, show=show, limit=1000).rows
    return {row[0].removeprefix(f"{path}/"): row[1] for row in rows}


def test_own_writes_are_seen(fs: Client) -> None:
    fs.publish("/d", {"a.json": b'{"n": 1}', "b/c.json": b'{"n": 2}'})
    assert found(fs) == {"a.json": 1, "b/c.json": 2}
    fs.write_bytes("/d/a.json", b'{"n": 3}')
    fs.rename("/d/b", "/d/e")
    fs.copy("/d/a.json", "/d/e/f.json")
    assert found(fs) == {"a.json": 3, "e/c.json": 2, "e/f.json": 3}
    fs.remove_tree("/d/e")
    fs.unlink("/d/a.json")
    fs.write_bytes("/d/x.json", b'{"n": 4}')
    assert found(fs) == {"x.json": 4}


def test_a_new_ending_parses_the_file_anew(fs: Client) -> None:
    fs.publish("/d", {"a.txt": b'{"n": 1}', "b.json": b'{"n": 2}'})
    assert found(fs) == {"a.txt": None, "b.json": 2}
    fs.rename("/d/a.txt", "/d/a.json")
    fs.rename("/d/b.json", "/d/b.txt")
    assert found(fs) == {"a.json": 1, "b.txt": None}


def test_a_change_through_a_name_outside_is_seen(fs: Client) -> None:
    fs.publish("/d", {"a.json": b'{"n": 1}'})
    fs.mkdir("/out")
    fs.link("/d/a.json", "/out/b")
    assert found(fs) == {"a.json": 1}
    fs.write_bytes("/out/b", b'{"n": 2}')
    assert found(fs) == {"a.json": 2}


def test_what_left_and_changed_comes_back_changed(fs: Client) -> None:
    fs.publish("/d", {"a/b/c.json": b'{"n": 1}', "x.json": b'{"n": 0}'})
    fs.mkdir("/out")
    assert found(fs) == {"a/b/c.json": 1, "x.json": 0}
    fs.rename("/d/a", "/out/a")
    fs.write_bytes("/out/a/b/c.json", b'{"n": 2}')
    fs.write_bytes("/out/a/b/new.json", b'{"n": 3}')
    fs.rename("/out/a", "/d/a")
    assert found(fs) == {"a/b/c.json": 2, "a/b/new.json": 3, "x.json": 0}


def test_the_path_may_show_another_directory(fs: Client) -> None:
    fs.publish("/d", {"a.json": b'{"n": 1}'})
    fs.publish("/other", {"b.json": b'{"n": 2}'})
    assert found(fs) == {"a.json": 1}
    fs.rename("/d", "/other", exchange=True)
    assert found(fs) == {"b.json": 2}
    fs.snapshots.create("/d", "good")
    fs.write_bytes("/d/b.json", b'{"n": 3}')
    assert found(fs) == {"b.json": 3}
    fs.rollback("/d", "good")
    assert found(fs) == {"b.json": 2}
    fs.remove_tree("/d")
    with pytest.raises(NotFound):
        found(fs)
    fs.write_bytes("/d", b"")
    with pytest.raises(NotADirectory):
        found(fs)


def test_snapshots_are_answered_and_parse_nothing_again(
    fs: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs.publish("/d", {"a.json": b'{"n": 1}', "b/c.json": b'{"n": 2}'})
    fs.snapshots.create("/d", "good")
    assert found(fs) == {"a.json": 1, "b/c.json": 2}
    parsed: list[object] = []
    read = following.read_contents
    monkeypatch.setattr(
        following,
        "read_contents",
        lambda *args, **how: parsed.extend(args[2]) or read(*args, **how),
    )
    fs.write_bytes("/d/a.json", b'{"n": 3}')
    fs.clone("/d", "/d/copy")
    assert found(fs, at="good") == {"a.json": 1, "b/c.json": 2}
    assert not parsed
    assert found(fs) == {"a.json": 3, "b/c.json": 2, "copy/a.json": 3, "copy/b/c.json": 2}
    assert len(parsed) == 1


def test_only_what_the_user_may_read_is_there(fs: Client, address: str) -> None:
    fs.publish("/d", {"a.json": b'{"n": 1}', "b/c.json": b'{"n": 2}', "b/e/f.json": b'{"n": 3}'})
    with nokv.connect_sync(address, caller=USER) as user:
        everything = {"a.json": 1, "b/c.json": 2, "b/e/f.json": 3}
        assert found(user) == everything
        fs.chmod("/d/a.json", 0o600)
        fs.chmod("/d/b/e", 0o700)
        assert found(user) == {"a.json": None, "b/c.json": 2}
        fs.chmod("/d/b", 0o700)
        fs.write_bytes("/d/b/c.json", b'{"n": 4}')
        with pytest.raises(UnknownField):
            found(user)
        fs.chmod("/d/b", 0o755)
        fs.chmod("/d/b/e", 0o755)
        fs.chown("/d/a.json", USER.uid, USER.gid)
        assert found(user) == everything | {"b/c.json": 4}
        fs.chmod("/d", 0o700)
        with pytest.raises(PermissionDenied):
            found(user)
    assert found(fs) == everything | {"b/c.json": 4}


def test_a_directory_that_closed_and_opened_between_two_pages_is_listed_again(
    fs: Client, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs.publish("/d", {"a/b.json": b'{"n": 1}'})
    monkeypatch.setattr(following, "PAGE_MAX", 1)
    with nokv.connect_sync(address, caller=USER) as user:
        assert found(user) == {"a/b.json": 1}
        fs.write_bytes("/d/a/b.json", b'{"n": 2}')
        fs.write_bytes("/d/a/c.json", b'{"n": 3}')
        fs.chmod("/d/a", 0o700)
        query, closed = following.query_version, [True]

        async def open_after_a_page(*args: object) -> object:
            answer = await query(*args)  # type: ignore[arg-type]
            if closed and isinstance(args[2], following.ReadEventsBelow):
                closed.clear()
                await asyncio.to_thread(fs.chmod, "/d/a", 0o755)
            return answer

        monkeypatch.setattr(following, "query_version", open_after_a_page)
        assert found(user) == {"a/b.json": 2, "a/c.json": 3}


def test_a_file_that_appears_between_two_listings_has_both_names(
    fs: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs.publish("/d", {"a/old.json": b'{"n": 1}', "b/old.json": b'{"n": 1}'})
    monkeypatch.setattr(following, "LISTINGS", 1)
    query, listed = following.query_version, [0]

    def add() -> None:
        fs.write_bytes("/d/a/new.json", b'{"n": 2}')
        fs.link("/d/a/new.json", "/d/b/link.json")

    async def add_after_a(*args: object) -> object:
        answer = await query(*args)  # type: ignore[arg-type]
        listed[0] += isinstance(args[2], following.ScanDir)
        if listed[0] == 2:  # /d and /d/a
            listed[0] += 1
            await asyncio.to_thread(add)
        return answer

    monkeypatch.setattr(following, "query_version", add_after_a)
    old = {"a/old.json": 1, "b/old.json": 1}
    assert found(fs) == old | {"a/new.json": 2, "b/link.json": 2}


def test_fields_set_by_hand_win(fs: Client) -> None:
    fs.publish("/d", {"a.json": b'{"n": 1, "m": 5}', "b.txt": b"", "run/c.json": b'{"n": 2}'})
    fs.setxattr("/d/a.json", "user.fields", b'{"n": 7, "tag": "good"}')
    fs.setxattr("/d/b.txt", "user.fields", b'{"n": 8}')
    fs.setxattr("/d/run", "user.fields", b'{"status": "done"}')
    assert found(fs) == {"a.json": 7, "b.txt": 8, "run/c.json": 2}
    assert found(fs, "m") == {"a.json": 5, "b.txt": None, "run/c.json": None}
    rows = Verbs(fs).find("/d", "status = 'done' and n = 2", rows="directories", show="n").rows
    assert rows == [["/d/run", 2]]
    fs.write_bytes("/d/a.json", b'{"n": 2}')
    fs.removexattr("/d/b.txt", "user.fields")
    assert found(fs) == {"a.json": 7, "b.txt": None, "run/c.json": 2}
    fs.setxattr("/d/b.txt", "user.fields", b"[[[")
    assert found(fs)["b.txt"] is None


def test_a_log_that_grows_is_read_from_where_the_last_look_ended(
    fs: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = b'{"n": %d}\n'
    fs.publish("/d", {"m.jsonl": b"".join(line % n for n in range(20_000))})
    assert found(fs, "n.max") == {"m.jsonl": 19_999}
    read = following.read_contents
    lengths: list[int] = []

    async def note(*args: object, **how: bool) -> object:
        contents = await read(*args, **how)  # type: ignore[arg-type]
        lengths.extend(len(one.data) for one in contents)
        return contents

    monkeypatch.setattr(following, "read_contents", note)
    fs.append("/d/m.jsonl", line % 50_000)
    fs.append("/d/m.jsonl", line % 40_000)
    assert found(fs, "n.last,n.max") == {"m.jsonl": 40_000}
    assert found(fs, "rows") == {"m.jsonl": 20_002}
    assert lengths == [2 * len(line % 50_000)]
    fs.patch("/d/m.jsonl", 0, b'{"n":-1}')
    assert found(fs, "n.min") == {"m.jsonl": -1}
    fs.truncate("/d/m.jsonl", 9)
    fs.append("/d/m.jsonl", (line % 3) * 20_000)
    assert found(fs, "n.max") == {"m.jsonl": 3}


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("lines", [1, 20_000])
@pytest.mark.parametrize("has_own", [False, True])
def test_a_log_that_grows_before_every_read_is_not_left_out(
    fs: Client, monkeypatch: pytest.MonkeyPatch, lines: int, has_own: bool
) -> None:
    line, read, client = b'{"n": 1}\n', following.read_contents, fs._owner.client()
    fs.publish("/d", {"m.jsonl": line * lines})
    if has_own:
        fs.set_fields("/d/m.jsonl", kind="metrics")

    async def too_late(*args: object, **how: bool) -> object:
        await client.append("/d/m.jsonl", line)
        return await read(*args, **how)

    monkeypatch.setattr(following, "ROUNDS_MAX", 3)
    with monkeypatch.context() as patch:
        patch.setattr(following, "read_contents", too_late)
        assert found(fs, "n.max") == {"m.jsonl": 1}
        assert not has_own or found(fs, "kind") == {"m.jsonl": "metrics"}
    fs.append("/d/m.jsonl", b'{"n": 2}\n')
    assert found(fs, "n.max") == {"m.jsonl": 2}
    assert found(fs, "rows") == {"m.jsonl": fs.read("/d/m.jsonl").count(b"\n")}


def test_any_transaction_may_be_the_last(fs: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop after each number of transactions: the next question goes on from there."""
    write = tables.Store._write
    left = [0]

    def stop(store: tables.Store) -> object:
        left[0] -= 1
        if left[0] < 0:
            raise KeyError("killed")
        return write(store)

    fs.publish("/d", {f"{n}/{name}.json": b'{"n": %d}' % n for n in range(5) for name in "ab"})
    stopped = 0
    for number in range(12):
        fs.rename(f"/d/{number % 5}", "/d/x")
        fs.write_bytes("/d/x/a.json", b'{"n": %d}' % (100 + number))
        fs.rename("/d/x", f"/d/{number % 5}")
        with monkeypatch.context() as patch:
            patch.setattr(tables.Store, "_write", stop)
            left[0] = number % 4
            try:
                found(fs)
            except KeyError:
                stopped += 1
        want = {entry.path.removeprefix("/d/") for _, _, files in fs.walk("/d") for entry in files}
        got = found(fs)
        assert got.keys() == want
        assert got[f"{number % 5}/a.json"] == 100 + number
    assert stopped > 3


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("harm", ["cut", "text", "older", "deleted", "log deleted"])
def test_a_damaged_index_is_built_anew(fs: Client, cache: Path, harm: str) -> None:
    fs.publish("/d", {f"{n}.json": b'{"n": %d}' % n for n in range(500)})
    assert len(found(fs)) == 500
    (database,) = cache.glob("*.sqlite")
    if harm == "cut":
        database.write_bytes(database.read_bytes()[:20_000])
    elif harm == "text":
        database.write_bytes(b"this is no database" * 1000)
    elif harm == "older":
        with closing(sqlite3.connect(database)) as db, db:
            db.execute("PRAGMA user_version=99")
        db.close()
    elif harm == "deleted":
        database.unlink()
    for log in cache.glob("*-wal") if harm == "log deleted" else ():
        log.unlink()
    fs.write_bytes("/d/0.json", b'{"n": -1}')
    got = found(fs)
    assert (len(got), got["0.json"], got["499.json"]) == (500, -1, 499)


def test_only_unused_indexes_are_deleted(fs: Client, cache: Path) -> None:
    fs.publish("/d", {"a/x.json": b'{"n": 1}', "b/x.json": b'{"n": 2}'})
    assert found(fs, path="/d/a") == {"x.json": 1}
    (database,) = cache.glob("*.sqlite")
    lock = Path(f"{database}.lock")
    old = time.time() - 2 * folder.UNUSED_S
    os.utime(lock, (old, old))
    assert found(fs, path="/d/a") == {"x.json": 1}
    assert found(fs, path="/d/b") == {"x.json": 2}
    assert database.exists()
    os.utime(lock, (old, old))
    assert found(fs) == {"a/x.json": 1, "b/x.json": 2}
    assert not database.exists()


def test_lost_events_cost_a_walk(fs: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fs.publish("/d", {"a/b.json": b'{"n": 1}', "c.json": b'{"n": 2}'})
    assert found(fs) == {"a/b.json": 1, "c.json": 2}
    fs.rename("/d/a", "/d/e")
    fs.write_bytes("/d/c.json", b'{"n": 3}')
    query, old = following.query_version, [True]

    async def too_old(*args: object) -> object:
        if old and isinstance(args[2], following.ReadEventsBelow):
            old.clear()
            raise following.CursorTooOld
        return await query(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(following, "query_version", too_old)
    assert found(fs) == {"e/b.json": 1, "c.json": 3}
    assert not old


@pytest.mark.more
def test_answers_beside_writers_show_one_state(address: str) -> None:
    """Two files are replaced together and one moves to and fro. No answer shows a state between."""

    async def main() -> None:
        async with nokv.connect(address) as fs, nokv.connect(address) as other:
            pair = {"a.json": b'{"n": 0}', "b.json": b'{"n": 0}', "p/one.json": b'{"one": 1}'}
            await fs.publish("/d", pair)
            await fs.mkdir("/d/q")
            written, stop = 0, False

            async def write() -> None:
                nonlocal written
                places = ["/d/p/one.json", "/d/q/one.json"]
                while not stop:
                    await fs.rename(*places)
                    places.reverse()
                    data = b'{"n": %d}' % (written + 1)
                    await fs.publish("/d", {"a.json": data, "b.json": data}, "merge")
                    written += 1
                    await asyncio.sleep(0)

            async def ask(client: nokv.AsyncClient) -> None:
                for _ in range(15):
                    before = written
                    rows = (await Verbs(client).find("/d", show="n,one")).rows
                    assert sum(row[2] == 1 for row in rows) == 1, rows
                    first, second = (row[1] for row in rows if row[2] is None)
                    assert first == second >= before

            task = asyncio.create_task(write())
            await asyncio.gather(ask(fs), ask(other))
            stop = True
            await task

    asyncio.run(main())


@pytest.mark.long
def test_the_event_loop_is_not_blocked(address: str) -> None:
    async def main() -> None:
        async with nokv.connect(address) as fs:
            await fs.mkdir("/d")
            for part in range(2):
                files = {
                    f"{n}.json": json.dumps({"n": n, "m": n % 7}).encode() for n in range(1000)
                }
                await fs.publish(f"/d/{part}", files)
            longest, last = 0.0, time.thread_time()

            async def tick() -> None:
                nonlocal longest, last
                while True:
                    now = time.thread_time()
                    longest, last = max(longest, now - last), now
                    await asyncio.sleep(0.001)

            ticking = asyncio.create_task(tick())
            assert (await Verbs(fs).aggregate("/d", "count")).rows == [[2000]]
            ticking.cancel()
            assert longest < 0.5

    asyncio.run(main())


def test_a_long_build_goes_on(fs: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fs.publish("/d", {f"{n}.json": b'{"n": %d}' % n for n in range(100)})
    with monkeypatch.context() as patch:
        patch.setattr(following, "PATIENCE_S", 0.0)
        with pytest.raises(IndexBuilding, match="names so far"):
            found(fs)
    assert len(found(fs)) == 100


def test_infinity_is_a_number(fs: Client) -> None:
    fs.publish("/d", {"a.csv": b"loss\n0.5\ninf\n-inf\n", "b.csv": b"loss\n0.5\n"})
    verbs = Verbs(fs)
    assert verbs.find("/d", "loss.max > 1").rows == [["/d/a.csv", "inf"]]
    assert verbs.aggregate("/d", "max(loss.max), avg(loss.min)").rows == [["inf", "-inf"]]
    assert "-inf..inf" in str(verbs.catalog("/d").rows)


@pytest.mark.more
@pytest.mark.usefixtures("cache")
def test_a_cluster_that_is_down_is_no_slow_build(tmp_path: Path, monkeypatch) -> None:
    with served(tmp_path) as address:
        fs = nokv.connect_sync(address, config=nokv.ClientConfig(deadline_s=2.0))
        fs.publish("/d", {"a.json": b'{"n": 1}'})
        assert found(fs) == {"a.json": 1}
    monkeypatch.setattr(following, "PATIENCE_S", 0.2)
    monkeypatch.setattr(following, "LEADER_S", 0.0)
    with fs, pytest.raises(Unavailable):
        found(fs)


def test_a_million_names_do_not_fill_the_index(fs: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(field_sets, "LABELS_MAX", 50)
    many = {
        f"{n}.json": json.dumps({f"x{n}-{m}": m for m in range(10)}).encode() for n in range(20)
    }
    fs.publish("/d", many)
    answer = Verbs(fs).catalog("/d")
    assert answer.total == 50
    assert ".json" in answer.note


def test_the_rules_decide_how_files_are_read(fs: Client) -> None:
    from nokv.agent.index.folder import save_rules

    fs.publish("/d", {"a.conf": b"n = 1\n", "b.json": b'{"n": 2}'})
    assert found(fs) == {"a.conf": None, "b.json": 2}
    save_rules([("*.conf", "toml"), ("b*", "none")])
    assert found(fs) == {"a.conf": 1, "b.json": None}


def test_fields_are_added_and_removed(fs: Client, address: str) -> None:
    fs.publish("/d", {"a.json": b'{"n": 1}'})
    fs.set_fields("/d/a.json", status="done", note={"by": "me"})
    fs.set_fields("/d/a.json", status=None, n=np.int64(2))
    assert json.loads(fs.getxattr("/d/a.json", "user.fields")) == {"note": {"by": "me"}, "n": 2}
    assert found(fs, "note.by") == {"a.json": "me"}
    with pytest.raises(InvalidArgument):
        fs.set_fields("/d/a.json", status=object())

    async def together() -> None:
        async with nokv.connect(address) as one, nokv.connect(address) as other:
            calls = [
                who.set_fields("/d/a.json", **{f"x{n}": n})
                for n in range(5)
                for who in (one, other)
            ]
            await asyncio.gather(*calls)

    asyncio.run(together())
    assert len(json.loads(fs.getxattr("/d/a.json", "user.fields"))) == 7


def test_fields_of_replaced_files_are_deleted(
    fs: Client, cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tables, "PRUNE_SETS", 5)
    monkeypatch.setattr(field_sets, "UNUSED_MAX", 3)
    fs.publish("/d", {"a.json": b"{}", "b.json": b'{"m": 1}'})
    for number in range(20):
        fs.write_bytes("/d/a.json", b'{"n": %d}' % number)
        assert found(fs)["a.json"] == number
    (database,) = cache.glob("*.sqlite")
    with closing(sqlite3.connect(database)) as db, db:
        assert db.execute("SELECT count(*) FROM sets").fetchone()[0] < 12
    db.close()


@pytest.mark.parametrize("size", [10_000, 100_000])
def test_a_damaged_file_does_not_stop_the_index(fs: Client, tmp_path: Path, size: int) -> None:
    fs.publish("/d", {"good.json": b'{"n": 1}', "bad.json": b'{"n": 2}'.ljust(size)})
    (stored,) = (one for one in (tmp_path / "bucket").rglob("*") if one.stat().st_size >= size)
    stored.write_bytes(bytes(stored.stat().st_size))
    answer = Verbs(fs).find("/d", "n > 0")
    assert (answer.rows, "/d/bad.json" in answer.note) == ([["/d/good.json", 1]], True)
