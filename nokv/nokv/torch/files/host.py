"""Bring the values of a save into the host's memory, each with one copy at most."""

from __future__ import annotations

import contextvars
import ctypes
import functools
import io
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import BinaryIO, Final, TypeAlias

import torch
import xxhash
from torch.utils import serialization

from nokv.client.inner import SHARED_BYTES_MIN

Value: TypeAlias = torch.Tensor | io.BytesIO
"""A tensor or a shard on any device, or a pickle."""

SLICE_BYTES: Final = 64 << 20
"""A GPU needs spare memory to send a tensor that is not contiguous. This bounds it."""

KEPT_BYTES_MAX: Final = 64 << 20
"""For the copies of small tensors, which `write_pieces` may ask for long after their hashes."""

_NO_CHECKSUM: Final = {"save.compute_crc32": False}


def is_plain(value: object) -> bool:
    """Return whether a value is a tensor that consists only of its type, shape and memory."""
    tensor: torch.Tensor = value
    return (
        type(value) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_quantized
    )


def is_dense(tensor: torch.Tensor) -> bool:
    """Return whether a tensor's memory has exactly its values, in order."""
    return is_plain(tensor) and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Return the bytes of a dense tensor on the CPU. The caller keeps the tensor alive."""
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr()))


class Host:
    """Hashes and writes numbered values. Those of a GPU pass through one buffer in turn."""

    def __init__(self, fetch: Callable[[int], Value]) -> None:
        self.hashes: dict[int, str] = {}
        self._fetch = fetch
        self._buffer = _allocate(0)
        self._last: dict[int, Value] = {}
        self._small: dict[int, Value] = {}
        self._small_bytes = 0

    def hash(self, number: int) -> str:
        """Return a hash of a value's type, shape and contents."""
        if number not in self.hashes:
            if isinstance(data := self._get(number), io.BytesIO):
                kind, memory = "bytes", data.getbuffer()
            else:
                kind, memory = f"{data.dtype}{list(data.shape)}", memory_of(data)
            digest = xxhash.xxh3_128(f"{kind}\n".encode())
            digest.update(memory)
            self.hashes[number] = digest.hexdigest()
        return self.hashes[number]

    def write(self, number: int, file: BinaryIO) -> None:
        """Write a value as `torch.save` does."""
        if isinstance(data := self._get(number), io.BytesIO):
            file.write(data.getbuffer())
            return
        # `torch.save` would write the whole storage of a view.
        own = torch.frombuffer(memory_of(data), dtype=torch.uint8) if data.nbytes else _allocate(0)
        _save(_typed(own, data), file)

    def _get(self, number: int) -> Value:
        for kept in self._last, self._small:
            if number in kept:
                return kept[number]
        self._last.clear()
        value = _plain_or_pickled(self._fetch(number))
        size = value.getbuffer().nbytes if isinstance(value, io.BytesIO) else value.nbytes
        is_kept = size < SHARED_BYTES_MIN and self._small_bytes < KEPT_BYTES_MAX
        if isinstance(value, torch.Tensor) and not (value.is_cpu and is_dense(value)):
            if not is_kept and size > len(self._buffer):
                self._buffer = _allocate(size, like=value)
            value = copy_to_host(value, _allocate(size) if is_kept else self._buffer[:size])
        self._small_bytes += size * is_kept
        (self._small if is_kept else self._last)[number] = value
        return value


class Stager:
    """Copies the values for a background save, into the buffers of the one before."""

    def __init__(self) -> None:
        self._buffers: dict[int, list[torch.Tensor]] = {}
        """By size."""

    def stage(self, values: Sequence[Value]) -> list[Value]:
        """Return copies that remain valid until the next call."""
        free, self._buffers = self._buffers, defaultdict(list)
        copies = list(map(_plain_or_pickled, values))
        for number, value in enumerate(copies):
            if isinstance(value, torch.Tensor):
                size = value.nbytes
                buffer = free[size].pop() if free.get(size) else _allocate(size, like=value)
                self._buffers[size].append(buffer)
                copies[number] = copy_to_host(value, buffer)
        return copies


def copy_to_host(source: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
    """Return a dense copy in `buffer`. It waits for the work on the device's current stream."""
    target = _typed(buffer, source)
    waiting = [(source, target)]
    while waiting:
        part, place = waiting.pop()
        if part.nbytes <= SLICE_BYTES or is_dense(part):
            place.copy_(part)
        else:
            axis = next(axis for axis, length in enumerate(part.shape) if length > 1)
            waiting += zip(part.chunk(2, axis), place.chunk(2, axis), strict=True)
    return target


def _allocate(size: int, like: torch.Tensor | None = None) -> torch.Tensor:
    """Return bytes, which are pinned for a tensor of a GPU."""
    is_pinned = like is not None and (like.is_cuda or like.is_xpu)
    with torch.inference_mode(mode=False):  # or only saves in that mode could reuse them
        return torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)


def _typed(buffer: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    return buffer.view(like.dtype).view(like.shape)


def _plain_or_pickled(value: Value) -> Value:
    if isinstance(value, io.BytesIO) or is_plain(value := value.detach()):
        return value
    torch.save(value.cpu(), pickled := io.BytesIO())
    return pickled


def _save(tensor: torch.Tensor, file: BinaryIO) -> None:
    """Leave out the checksum: torch never verifies it, and each block has its own."""
    with serialization.config.patch(_NO_CHECKSUM if _is_patch_private() else {}):
        torch.save(tensor, file)


@functools.cache
def _is_patch_private() -> bool:
    """Return False if the setting would reach the user's saves in other threads, as in 2.7."""
    with serialization.config.patch(_NO_CHECKSUM):
        return bool(contextvars.Context().run(torch.serialization.get_crc32_options))
