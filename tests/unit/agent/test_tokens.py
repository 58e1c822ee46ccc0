"""With a token, the SDK, fsspec and the verbs work in its scopes, and keep its things private."""

from __future__ import annotations

import itertools
from typing import NamedTuple

import fsspec
import pytest

import nokv
from nokv import errors
from nokv.agent import Verbs
from nokv.types.values import Caller

NUMBERS = itertools.count()


class Team(NamedTuple):
    top: str
    work: str
    data: str
    operator: nokv.Client
    one: nokv.Client
    other: nokv.Client
    """Has the same user and scopes."""
    secret: str


@pytest.fixture
def team(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    top = f"/team-{next(NUMBERS)}"
    work, data = f"{top}/work", f"{top}/data"
    with nokv.connect_sync(cluster, token="of-the-cluster", caller=Caller()) as operator:
        operator.mkdir(top, mode=0o700)
        operator.publish(data, {"a.json": b'{"loss": 1}'})
        operator.write_bytes(f"{top}/secret.json", b'{"loss": 2}')
        operator.workspaces.convert(data)
        operator.workspaces.create(work)
        operator.chown(work, 1000, 1000)
        secrets = [
            operator.tokens.create(top[1:] + name, write=work, read=data, user=1000).secret
            for name in "ab"
        ]
        with (
            nokv.connect_sync(cluster, token=secrets[0]) as one,
            nokv.connect_sync(cluster, token=secrets[1]) as other,
        ):
            yield Team(top, work, data, operator, one, other, secrets[0])


def test_the_sdk_works_in_the_scopes(team):
    fs, work = team.one, team.work
    fs.mkdir(f"{work}/a/b", parents=True)
    fs.publish(f"{work}/ck", {"x": b"1"})
    fs.publish(f"{work}/ck", {"x": b"2"}, mode="replace")
    fs.copy(f"{team.data}/a.json", f"{work}/a.json")
    fs.symlink(f"{team.data}/a.json", f"{work}/link")
    fs.symlink(f"{team.top}/secret.json", f"{work}/out")
    assert fs.read(f"{work}/link") == fs.read(f"{work}/a.json")
    with pytest.raises(errors.NotFound):
        fs.read(f"{work}/out")
    fs.snapshots.create(work, f"s{work[6:-5]}")
    with fs.pinned() as then:
        fs.write_bytes(f"{work}/ck/x", b"3")
        assert then.read(f"{work}/ck/x") == b"2"
        assert then.read(f"{work}/link") == b'{"loss": 1}'
        assert then.listdir(team.top) == ["data", "work"]
    assert [one.path for one in fs.diff(f"s{work[6:-5]}", work)] == ["ck/x"]
    assert len(fs.history(f"{work}/ck/x")) == 2
    fs.rollback(work, f"s{work[6:-5]}")
    assert fs.read(f"{work}/ck/x") == b"2"
    fs.trash.put(f"{work}/a")
    fs.trash.restore(*fs.trash.list())
    fs.clone(team.data, f"{work}/data")
    assert sorted(fs.glob("/*/*/*.json")) == [f"{team.data}/a.json", f"{work}/a.json"]
    assert fs.usage(team.top).entries == 2 + fs.usage(work).entries + fs.usage(team.data).entries


def test_a_snapshot_is_a_scope(team, cluster):
    name = team.top[1:]
    team.operator.snapshots.create(team.top, name)
    team.operator.chmod(team.top, 0o755)
    team.operator.snapshots.create(team.top, f"{name}-open")
    made = team.operator.tokens.create(name, snapshots=f"{name}-open", user=1000)
    with nokv.connect_sync(cluster, token=made.secret) as fs:
        assert fs.at(f"{name}-open").read(f"{team.top}/data/a.json") == b'{"loss": 1}'
        assert [one.name for one in fs.snapshots.list()] == [f"{name}-open"]
        assert fs.listdir("/") == []
        with pytest.raises(errors.SnapshotGone):
            fs.at(name).listdir(team.top)


@pytest.mark.parametrize("way", ["accept", "merge", "replace"])
def test_runs_are_private(team, way):
    run = team.one.runs.start(team.work, "r")
    team.one.write_bytes(f"{run.copy}/new", b"1")
    assert team.other.runs.list() == ()
    with pytest.raises(errors.NotFound):
        team.other.listdir(run.copy)
    team.other.runs.start(team.work, "r")
    with pytest.raises(errors.NotEmpty):
        team.operator.snapshots.delete(run.snapshot)
    if way == "accept":
        team.one.runs.accept("r")
    else:
        team.one.runs.merge("r", replace=way == "replace")
    assert team.other.read(f"{team.work}/new") == b"1"
    assert team.other.log(team.work).entries[0].run == ""
    assert team.operator.log(team.work).entries[0].run == "r"


def test_undo_and_citations_are_private(team):
    one, other, path = Verbs(team.one), Verbs(team.other), f"{team.work}/notes/plan"
    first = one.write(path, "1\n")
    kept = one.cite(first.uri).uri
    second = one.write(first.uri, "2\n")
    assert "+2" in one.diff(second.undo).diff
    with pytest.raises(errors.NotFound):
        other.undo(second.undo)
    with pytest.raises(errors.EvidenceGone):
        other.resolve(kept)
    assert one.resolve(kept).uri.startswith(kept)
    removed = one.remove(one.undo(second.undo).uri)
    one.undo(removed.undo)
    assert team.one.read(path) == b"1\n"


@pytest.mark.parametrize("is_confined", [False, True])
def test_an_agent_works_in_a_copy(team, cluster, is_confined):
    with nokv.connect_sync(cluster, token=team.secret, root=team.top if is_confined else "/") as fs:
        verbs = Verbs(fs)
        copy = verbs.start(team.work).copy
        verbs.write(f"{copy}/a", "1")
        merged = verbs.merge(copy)
        assert fs.read(f"{team.work}/a") == b"1"
        verbs.undo(merged.undo)
        verbs.discard(copy)
        assert fs.listdir(team.work) == []


def test_an_index_above_the_scopes_follows_them(team):
    verbs, operator = Verbs(team.one), team.operator

    def found():
        return sorted(row[0].partition("@")[0] for row in verbs.find(where="size > 0").rows)

    assert found() == [f"{team.data}/a.json"]
    operator.snapshots.create(team.work, team.top[1:])
    team.one.write_bytes(f"{team.work}/b.json", b'{"loss": 3}')
    assert found() == [f"{team.data}/a.json", f"{team.work}/b.json"]
    operator.rollback(team.work, team.top[1:])
    operator.rename(team.data, f"{team.top}/moved")
    assert found() == [f"{team.top}/moved/a.json"]
    operator.remove_tree(f"{team.top}/moved")
    assert found() == []


def test_fsspec_does_not_share_a_connection_between_tokens(team, cluster, monkeypatch):
    assert len(fsspec.filesystem("nokv", cluster=cluster, token=team.secret).ls(team.top)) == 2
    assert fsspec.filesystem("nokv", cluster=cluster).exists("/")
    monkeypatch.setenv("NOKV_TOKEN", team.secret)
    assert fsspec.filesystem("nokv", cluster=cluster).ls("/", detail=False) == [team.top]
