"""Check the moments of a shard, their holds and the graves."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from nokv.state.store import graves, keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard
from nokv.state.store.records import Moments, Session, decode_grave, decode_moments


def check_moments(
    shard: Shard, sessions: Mapping[int, Session], unpinning: Callable[[], set[int]]
) -> None:
    """Raise AssertionError for a violation. `unpinning` returns the views that a job will clean."""
    row = shard.get(Family.META, keys.MOMENTS)
    history = Moments() if row is None else decode_moments(row)
    versions = [one.version for one in history.kept]
    assert versions == sorted(set(versions)), f"moments out of order: {versions}"
    assert history.is_on or not versions, "moments while history is off"
    current = [one.version for one in history.kept if one.until_ns is None]
    assert current == versions[-1:], f"the current moments are {current}"
    for key, _ in shard.own_scan(Family.PIN, b"", b"\xff" * 9):
        assert keys.pin_parts(key)[1] not in versions, f"pin {key.hex()} is at a moment"
    for key, _ in _rows(shard, keys.MOMENT_HOLD_PREFIX):
        session = sessions.get(keys.U64X2.unpack(key)[0])
        assert session is not None, f"hold {key.hex()} of a moment has no session"
        assert not session.died, f"hold {key.hex()} of a moment has outlived its session"
    waiting = unpinning()
    for key, value in _rows(shard, keys.GRAVE_PREFIX):
        (view, ino), version = keys.U64X2.unpack(key), decode_grave(value).version
        listed = shard.get(Family.META, keys.buried(view, version, ino))
        assert listed is not None, f"the grave of {view}:{ino} is not listed"
        is_needed = any(one < version for one in shard.moments(view))
        assert is_needed or view in waiting, f"no moment needs the grave of {view}:{ino}"
    for key, _ in _rows(shard, keys.BURIED_PREFIX):
        view, version, ino = keys.U64X3.unpack(key)
        grave = graves.load(shard, view, ino)
        assert (grave and grave.version) == version, f"{view}:{ino} has no grave of {version}"


def _rows(shard: Shard, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    for key, value in shard.own_scan(Family.META, prefix, keys.after_prefix(prefix)):
        yield key[len(prefix) :], value
