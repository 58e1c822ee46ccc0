"""`nokv init` and `nokv up` with S3 servers that name their region, or refuse."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.unit.objects.conftest import aws_settings
from tests.unit.objects.s3_mock import Rule, S3Mock, error, refuse, s3_mock

from nokv.cli.main import main
from nokv.local.ports import free_ports
from nokv.server.datadir import read_identity
from nokv.types.values import Volume

__all__ = ["aws_settings"]


def run_init(folder: Path, *store: str) -> int:
    """Run `nokv init` for a node in a new folder, and return the exit code."""
    folder.mkdir()
    peer, rpc = free_ports(2)
    config = folder / "node.toml"
    config.write_text(
        f'data_dir = "data"\n[peer]\nlisten = "127.0.0.1:{peer}"\n'
        f'[rpc]\nlisten = "127.0.0.1:{rpc}"\n'
    )
    return main(["init", "--config", str(config), "--node", "1", "--store", *store])


def init(folder: Path, *store: str) -> Volume:
    """Initialise a node and return its volume record."""
    assert run_init(folder, *store) == 0
    return read_identity(folder / "data").cluster.volume


def test_init_finds_the_region_and_the_endpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved = error(400, "AuthorizationHeaderMalformed", Region="garage")
    with s3_mock(lambda request: None if request.region == "garage" else moved) as server:
        volume = init(tmp_path / "one", "s3://bucket/team", "--endpoint", server.url)
        assert (volume.region, volume.prefix) == ("garage", "team/")
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        volume = init(tmp_path / "two", "s3://new-bucket")
        assert (volume.region, volume.endpoint) == ("garage", server.url)
        assert list(server.buckets) == ["bucket"]
    assert init(tmp_path / "three", "s3://bucket").region == ""  # the server is gone


def foreign(server: S3Mock) -> None:
    """Give the prefix to another volume."""
    server.buckets["bucket"]["team/volume.json"] = (
        b'{"format":1,"volume":"%s","chunk_bytes":1,"block_bytes":1,"sum_bytes":1}' % (b"0" * 32)
    )


def test_init_refuses_the_prefix_of_another_volume(tmp_path: Path, capsys) -> None:
    with s3_mock() as server:
        foreign(server)
        assert run_init(tmp_path / "one", "s3://bucket/team", "--endpoint", server.url) == 2
    assert not (tmp_path / "one/data").exists()
    assert "nokv backup restore" in capsys.readouterr().err, "the store may be all that is left"


@pytest.mark.long(keep=3)
@pytest.mark.parametrize(
    ("store", "rule", "reason"),
    [
        ("s3://Under_Score", None, "not the name of an S3 bucket"),
        ("s3://bucket/a b", None, "cannot be the prefix"),
        ("s3://bucket/a//b", None, "cannot be the prefix"),
        ("s3://bucket/a?b", None, "cannot be the prefix"),
        ("s3://bucket/team", None, "belongs to volume"),
        ("s3://bucket", refuse("ListObjectsV2", 403, "SignatureDoesNotMatch"), "SignatureDoes"),
        ("s3://bucket", refuse("PutObject", 403, "AccessDenied"), "AccessDenied"),
        ("s3://new-bucket", refuse("CreateBucket", 403, "AccessDenied"), "AccessDenied"),
    ],
)
def test_up_refuses_a_store_that_refuses_it(
    store: str,
    rule: Rule | None,
    reason: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    folder = tmp_path / "new/cluster"
    with s3_mock(*([rule] if rule else [])) as server:
        foreign(server)
        before = {name: dict(objects) for name, objects in server.buckets.items()}
        line = [
            "--dir",
            str(folder),
            "--nodes",
            "1",
            "--free-ports",
            "--store",
            store,
            "--endpoint",
            server.url,
        ]
        assert main(["up", *line]) != 0
        assert server.buckets == before
    assert reason in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
