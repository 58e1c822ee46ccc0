"""Load a saved tensor straight into its target. `torch.load` would fill new memory first."""

from __future__ import annotations

import io
import struct
import sys
import zipfile
from typing import BinaryIO, Final, cast

import torch

from nokv.torch.files.host import is_dense, memory_of

BYTES_MIN: Final = 1 << 20
"""A copy of a smaller tensor costs less than the checks."""

_LOCAL_HEADER: Final = struct.Struct("<26xHH")
"""Precedes each member of a zip file: the lengths of its name and of its extra field."""


def load_in_place(file: BinaryIO, target: torch.Tensor) -> bool:
    """Read the output of `torch.save` into `target`. Return False if their layouts differ."""
    if not is_dense(target) or not target.is_cpu or target.nbytes < BYTES_MIN:
        return False
    if (offset := _storage_offset(file, target.nbytes)) is None:
        return False
    file.seek(0)
    saved = torch.load(file, map_location="meta", weights_only=False)
    if not is_dense(saved) or (saved.dtype, saved.shape) != (target.dtype, target.shape):
        return False
    memory = memory_of(target)
    file.seek(offset)
    torch.autograd.graph.increment_version(target)
    return cast("io.RawIOBase", file).readinto(memory) == len(memory)


def _storage_offset(file: BinaryIO, n_bytes: int) -> int | None:
    """Return where the only storage of an archive begins, if it has this size and byte order."""
    try:
        with zipfile.ZipFile(file) as archive:
            members = {one.filename.partition("/")[2]: one for one in archive.infolist()}
    except zipfile.BadZipFile:
        return None
    storage, order = members.get("data/0"), members.get("byteorder")
    if storage is None or order is None or "data/1" in members:
        return None
    if storage.compress_type != zipfile.ZIP_STORED or storage.file_size != n_bytes:
        return None
    _seek_member(file, order)
    is_native = file.read(order.file_size) == sys.byteorder.encode()
    return _seek_member(file, storage) if is_native else None


def _seek_member(file: BinaryIO, member: zipfile.ZipInfo) -> int:
    file.seek(member.header_offset)
    return file.seek(sum(_LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))), io.SEEK_CUR)
