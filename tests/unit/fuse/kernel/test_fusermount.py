"""The settings of fusermount3."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nokv.host import mounts


@pytest.mark.parametrize(
    ("text", "is_shared"),
    [
        (b"user_allow_other\n", True),
        (b"mount_max = 9\n \tuser_allow_other \r\n", True),
        (b"# f\xfcr alle\nuser_allow_other# a comment\nmount_max = 9", True),
        (b"user_allow_other".ljust(254) + b"\n", True),
        (b"user_allow_other".ljust(255) + b"\n", False),
        (b"user_allow_other", False),
        (b"#user_allow_other\n", False),
        (b"# a\ruser_allow_other\n", False),
        (b"user_allow_other = 1\n", False),
        (None, False),
    ],
)
def test_user_allow_other_is_found_as_by_fusermount3(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: bytes | None, *, is_shared: bool
) -> None:
    settings = tmp_path / "fuse.conf"
    if text is None:
        settings.mkdir()  # not even root can read it
    else:
        settings.write_bytes(text)
    monkeypatch.setattr(mounts, "SETTINGS", settings)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert mounts.is_shared() == is_shared
