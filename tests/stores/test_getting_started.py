"""The bucket of the tutorial, from an empty machine to a file and an import."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
from tests.posix.conftest import Namespace
from tests.stores.examples import commands, running

import nokv
from nokv.local.ports import free_ports
from nokv.testing.programs import ProgramUnavailable, program


def import_a_bucket(addresses: str, home: Path) -> None:
    titles = ("Export a directory", "Import a bucket")
    script = "\n".join(commands("tutorials/bucket.md", title) for title in titles)
    with Namespace(addresses, home) as space:
        assert '{"step": 1}\n{"step": 3}\n' in space.shell(f"cd\n{script}")


@pytest.mark.long
@pytest.mark.cluster
def test_a_bucket_on_this_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        minio = program("minio")
    except ProgramUnavailable as error:
        pytest.skip(str(error))
    monkeypatch.setenv("MINIO_CI_CD", "1")  # the directory is on the disk of the system
    script = commands("tutorials/bucket.md", "Use a bucket")
    script = script.replace(":9000", f":{free_ports(1)[0]}")
    install = f"micromamba() {{ mkdir -p minio/bin; ln -s {minio} minio/bin; }}"
    script = f"{install}\n{script}\necho $! >minio.pid"
    try:
        with running(script, tmp_path, monkeypatch) as folder:
            with nokv.connect_sync(folder.addresses) as fs:
                fs.write_bytes("/file", b"x" * 100_000)
                assert fs.read_bytes("/file") == b"x" * 100_000
            assert list((tmp_path / "minio-data" / "my-bucket" / "nokv").glob("blocks/*"))
            if not os.geteuid() and Path("/dev/fuse").exists():
                import_a_bucket(folder.addresses, tmp_path)
    finally:
        os.kill(int((tmp_path / "minio.pid").read_text()), signal.SIGTERM)
