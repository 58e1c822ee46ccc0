"""What a mount tells users of older kernels."""

from __future__ import annotations

import pytest

from nokv.errors import ConfigError
from nokv.host.mounts import check_absent_names
from nokv_fuse.kernel.device import WANTED, offered_by
from nokv_fuse.kernel.protocol import Init, InitFlag


def test_older_kernels() -> None:
    everything = int(WANTED).to_bytes(8, "little")
    low = int.from_bytes(everything[:4], "little")
    assert offered_by(Init(7, 45, 0, low, everything[4:] + bytes(44))) == (WANTED, [])
    # Linux 5.15 sends no second word of flags.
    offered, warnings = offered_by(Init(7, 34, 0, low & ~InitFlag.INIT_EXT, b""))
    assert offered & WANTED == WANTED & ~(InitFlag.INIT_EXT | InitFlag.DIRECT_IO_ALLOW_MMAP)
    assert len(warnings) == 1
    with pytest.raises(ConfigError):
        offered_by(Init(7, 33, 0, low, b""))


def test_kernels_that_may_remember_absent_names() -> None:
    check_absent_names("6.6.0-generic")
    check_absent_names("6.18.44-fc-v5701")
    with pytest.raises(ConfigError):
        check_absent_names("5.15.0-91-generic")
