"""Bring the values of a save into the host's memory, each with one copy at most."""

from __future__ import annotations

import contextvars
import ctypes
import functools
import io
from collections.abc import Callable, Mapping, Sequence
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

BLOCK_BYTES_MAX: Final = 8 << 30
"""For the memory of a background save. Only a larger tensor gets a larger block."""
ALIGNMENT: Final = 64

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
                self._buffer = _allocate(size, is_pinned=_needs_pin(value))
            value = copy_to_host(value, _allocate(size) if is_kept else self._buffer[:size])
        if is_kept:
            self._small_bytes += size
        (self._small if is_kept else self._last)[number] = value
        return value


class Stager:
    """Copies the values for a background save, into the memory of the one before.

    Torch rounds pinned memory up to a power of two. So the copies share a few such blocks.
    """

    def __init__(self) -> None:
        self._blocks: dict[bool, list[torch.Tensor]] = {False: [], True: []}
        """By whether they are pinned."""

    def stage(self, values: Sequence[Value]) -> list[Value]:
        """Return copies that remain valid until the next call."""
        copies = list(map(_plain_or_pickled, values))
        tensors = {at: one for at, one in enumerate(copies) if isinstance(one, torch.Tensor)}
        for is_pinned, blocks in self._blocks.items():
            own = {at: one for at, one in tensors.items() if _needs_pin(one) == is_pinned}
            lengths, places = pack({at: one.nbytes for at, one in own.items()})
            free, blocks[:] = [one for one in blocks if len(one) in lengths], []
            for length in lengths:
                is_free = free and len(free[0]) == length
                blocks.append(free.pop(0) if is_free else _allocate(length, is_pinned=is_pinned))
            for at, (block, start) in places.items():
                copies[at] = copy_to_host(own[at], blocks[block][start : start + own[at].nbytes])
        return copies


def pack(sizes: Mapping[int, int]) -> tuple[list[int], dict[int, tuple[int, int]]]:
    """Return the lengths of blocks, which are powers of two, and each item's block and offset."""
    padded = {key: max(ALIGNMENT, size + -size % ALIGNMENT) for key, size in sizes.items()}
    left, lengths, room, places = sum(padded.values()), list[int](), list[int](), {}
    for key, size in sorted(padded.items(), key=lambda item: -item[1]):
        block = next((at for at, free in enumerate(room) if free >= size), len(room))
        if block == len(room):
            wanted = min(BLOCK_BYTES_MAX, max(1, left - sum(room)))
            lengths.append(1 << max((size - 1).bit_length(), wanted.bit_length() - 1))
            room.append(lengths[-1])
        places[key] = block, lengths[block] - room[block]
        room[block] -= size
        left -= size
    return lengths, places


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


def _needs_pin(tensor: torch.Tensor) -> bool:
    return bool(tensor.is_cuda or tensor.is_xpu)


def _allocate(size: int, *, is_pinned: bool = False) -> torch.Tensor:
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
