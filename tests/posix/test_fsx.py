"""fsx on a mount: random reads, writes, mappings and truncations of one file."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest
from tests.posix.conftest import Namespace
from tests.posix.suites import COMPILES, check

from nokv.testing.programs import program

pytestmark = [pytest.mark.fuse, pytest.mark.mount, COMPILES]


FSX: Final = """
flen = {size}
opsize = {{ max = {length} }}
weights = {{ {weights} }}
"""
WEIGHTS: Final = {
    **dict.fromkeys(("read", "write", "mapread", "mapwrite"), 10),
    **dict.fromkeys(("truncate", "close_open", "invalidate", "fsync", "fdatasync"), 1),
    **dict.fromkeys(("posix_fallocate", "punch_hole", "sendfile", "posix_fadvise"), 1),
    "copy_file_range": 1,
}


@pytest.mark.parametrize(
    ("operations", "size", "length", "weights"),
    [
        pytest.param(10_000, 256 << 10, 64 << 10, {}, id="small"),
        pytest.param(2000, 20 << 20, 1 << 20, {}, id="large"),
        pytest.param(10_000, 256 << 10, 64 << 10, {"mapread": 0, "mapwrite": 0}, id="unmapped"),
        pytest.param(2000, 256 << 10, 64 << 10, {"fsync": 20, "close_open": 10}, id="synced"),
    ],
)
def test_fsx(
    mount: Namespace,
    tmp_path: Path,
    binding: str,
    *,
    operations: int,
    size: int,
    length: int,
    weights: dict[str, int],
) -> None:
    lacking = {"punch_hole": 0} if binding == "pyfuse3" else {}
    chosen = ", ".join(f"{name} = {n}" for name, n in (WEIGHTS | weights | lacking).items())
    settings = tmp_path / "fsx.toml"
    settings.write_text(FSX.format(size=size, length=length, weights=chosen))
    options = ("-f", settings, "-N", operations, "-S", 2, "-P", tmp_path)
    assert "A-OK" in check(mount, program("fsx"), *options, mount.directory / "fsx")
