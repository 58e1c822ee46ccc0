"""Import this module to let webdataset read and write shards at `nokv://` URLs."""

from __future__ import annotations

from typing import Any

import fsspec
import webdataset


def _open(url: str, mode: str = "rb", _buffer_bytes: int = 0, **_options: Any) -> Any:
    fs, path = fsspec.url_to_fs(url)
    return fs.open(path, mode)


webdataset.gopen_schemes["nokv"] = _open
