"""`nokv doctor --production` notices each point of the checklist by itself."""

import resource
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.unit.cli.admin.test_status import VOLUME, answered

from nokv.cli.admin import doctor, doctor_local, doctor_production
from nokv.cli.main import main
from nokv.server.config import TlsConfig, load
from nokv.wire.rpc import Member

ROOT = Path(__file__).parents[4]


def failed(findings):
    found = list(findings)
    checklist = (ROOT / "docs/guides/operations/production.md").read_text()
    assert all(f"`{one.subject}`" in checklist for one in found)
    return {one.subject for one in found if one.level != "ok"}


def shard(hosts="abc", learner="", state_format=22, kind="s3", endpoint="", leader=1):
    one = answered(1, leader=leader, volume=replace(VOLUME, kind=kind, endpoint=endpoint))
    members = [Member(n, n, host != learner, f"{host}:{n}", "") for n, host in enumerate(hosts, 1)]
    return [one._replace(status=replace(one.status, members=members, format=state_format))]


@pytest.mark.parametrize(
    ("shards", "subjects"),
    [
        ([shard(), shard("abcde")], set()),
        ([shard(learner="c")], {"voters"}),
        ([shard("aaabc")], {"voters"}),
        ([shard(["127.0.0.1", "127.0.0.2", "[::1]"])], {"voters"}),
        ([shard(), shard("a")], {"voters"}),
        ([shard(leader=0)], {"voters"}),
        ([shard(state_format=21)], {"release"}),
        ([shard(kind="local")], {"bucket"}),
        ([shard(endpoint="http://s3")], {"bucket"}),
    ],
)
def test_the_points_of_a_cluster(shards, subjects):
    assert failed(doctor_production._of_cluster(dict(enumerate(shards)))) == subjects


def test_the_points_of_a_node(tmp_path):
    def check(**changes):
        return failed(doctor_production._of_node(replace(good, **changes), tmp_path))

    example = load(ROOT / "deploy/node.toml", environ={})
    tls = TlsConfig(ca=str(tmp_path / "certs/ca.crt"), cert="c", key="k")
    good = replace(example, data_dir="/dev", tls=tls, backup=replace(example.backup, every_ms=1))
    (tmp_path / "certs").mkdir()
    (tmp_path / "environment").touch(0o640)
    assert not check()
    assert check(data_dir="/") == {"own disk"}
    assert check(tls=example.tls) == {"TLS"}
    assert check(backup=example.backup) == {"backup schedule"}
    assert check(worker=replace(good.worker, enabled=False)) == {"collector"}
    assert check(http=replace(good.http, listen="")) == {"metrics"}
    for name in ("environment", "node.json", "join.json", "certs/ca.key"):
        (tmp_path / name).touch()
        (tmp_path / name).chmod(0o644)
        assert "secrets" in check(data_dir=str(tmp_path))
        (tmp_path / name).unlink()


def test_a_warning_fails_only_in_production(monkeypatch):
    finding = doctor_local.Finding("ok", "clocks", "")
    monkeypatch.setattr(doctor, "_check_installation", lambda _, report: report(finding))
    assert main(["doctor", "--config", "node.toml", "--production"]) == 0
    finding = finding._replace(level="warning")
    assert main(["doctor", "--config", "node.toml"]) == 0
    assert main(["doctor", "--config", "node.toml", "--production"]) == 1
    assert main(["doctor", "--production"]) == 2


@pytest.mark.parametrize(("hard", "level"), [(1024, "warning"), (65536, "ok")])
def test_only_the_hard_limit_of_open_files_counts(monkeypatch, hard, level):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, hard))
    assert {one.subject: one.level for one in doctor_local.machine()}["open files"] == level
