"""`nokv warm` and `nokv cache`."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.unit.cli.conftest import Done

from nokv.errors import ConfigError, NokvError
from nokv.objects.cache import disk, files_eviction


def test_warm_status_and_clear(
    nokv: Callable[..., Done], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "SLOW_S", 30)
    monkeypatch.setattr(files_eviction, "FREE_SHARE", 10_000)
    (tmp_path / "f").write_text("0123456789abcdef" * 1024)
    for action in ("status", "clear"):
        assert nokv("cache", action, "--cache-dir", tmp_path / "c").code == 0
    assert not (tmp_path / "c").exists()
    assert nokv("put", tmp_path / "f", "/f").code == 0
    assert nokv("warm", "/f", "--cache-dir", tmp_path / "c", "--cache-size", "1G").code == 0
    monkeypatch.setenv("NOKV_CACHE_DIR", str(tmp_path / "c"))
    assert nokv("cat", "/f").out == (tmp_path / "f").read_text()
    (found,) = nokv("cache", "status", "--json").json()
    counts = [found[name] for name in ("used_bytes", "limit_bytes", "hits", "misses")]
    assert counts == [16 << 10, 1 << 30, 1, 0]
    assert found["folder"] in nokv("cache", "status").out
    assert nokv("cache", "clear").code == 0
    assert [one.name for one in Path(found["folder"]).iterdir()] == ["room"]


@pytest.mark.parametrize("command", [("warm", "/"), ("cache", "status"), ("cache", "clear")])
def test_a_cache_that_cannot_be_used_is_an_error(
    command: tuple[str, str], nokv: Callable[..., Done], reported: list[NokvError], tmp_path: Path
) -> None:
    (tmp_path / f"nokv-{os.geteuid()}").touch()
    assert nokv(*command).code == 2
    done = nokv(*command, "--cache-dir", tmp_path)
    assert (done.code, str(tmp_path) in done.err) == (2, True)
    assert [type(error) for error in reported] == [ConfigError] * 2
