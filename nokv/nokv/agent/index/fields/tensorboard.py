"""TensorBoard's event files: each tag of scalars is a column of a series.

A record is its length in 8 bytes, a checksum of these, an `Event` in Protocol Buffers, and a
checksum of that. Only the first checksum is verified, which shows that a record begins here.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

from nokv.agent.index.fields.series import State

_HEADER: Final = struct.Struct("<QI")
_FOOTER_BYTES: Final = 4
_FLOAT: Final = struct.Struct("<f")

# The numbers of fields in TensorBoard's event.proto, summary.proto and tensor.proto.
_STEP, _SUMMARY = 2, 5
_TAG, _SIMPLE_VALUE, _TENSOR, _METADATA = 1, 2, 8, 9
_PLUGIN_DATA = _PLUGIN_NAME = 1
_DTYPE, _SHAPE, _CONTENT, _FLOATS, _DOUBLES = 1, 2, 4, 5, 6
_DT_FLOAT, _DT_DOUBLE = 1, 2

_VARINT, _DELIMITED = 0, 2
_FIXED_BYTES: Final = {1: 8, 5: 4}


def read_events(data: bytes, state: State) -> State:
    """Return the state with the records in `data`, which follows it. `state` ends at a record."""
    at, problem = 0, "is incomplete"
    while at + _HEADER.size <= len(data):
        length, checksum = _HEADER.unpack_from(data, at)
        if checksum != _checksum(length):
            problem = "is damaged, so the rest is left out"
            break
        end = at + _HEADER.size + length
        if end + _FOOTER_BYTES > len(data):
            break
        try:
            _add_event(data[at + _HEADER.size : end], state)
        except ValueError, LookupError, TypeError, struct.error:
            state.problem = state.problem or f"the record at byte {state.end + at} is no event"
        at = end + _FOOTER_BYTES
    state.end += at
    last = state.copy()
    if at < len(data):
        last.problem = last.problem or f"the record at byte {state.end} {problem}"
    return last


def _add_event(data: bytes, state: State) -> None:
    event = dict(_parts(data))
    for _, encoded in _parts(event.get(_SUMMARY, b"")):
        value = dict(_parts(encoded))
        if (number := _scalar(value)) is not None:
            tag = str(value.get(_TAG, b""), "utf-8", "replace")
            state.add((("step", event.get(_STEP, 0)), (tag, number)))


def _scalar(value: dict[int, Any]) -> float | None:
    """Return the number in a `Summary.Value`. Images, histograms and the like have none."""
    if _SIMPLE_VALUE in value:
        return _float(value[_SIMPLE_VALUE])
    plugin = dict(_parts(dict(_parts(value.get(_METADATA, b""))).get(_PLUGIN_DATA, b"")))
    if plugin.get(_PLUGIN_NAME, b"scalars") != b"scalars":  # only a tag's first value must name it
        return None
    tensor = dict(_parts(value.get(_TENSOR, b"")))
    if tensor.get(_SHAPE):
        return None
    if tensor.get(_DTYPE) == _DT_FLOAT:
        return _float(tensor.get(_CONTENT) or tensor[_FLOATS])
    if tensor.get(_DTYPE) == _DT_DOUBLE:
        return float(struct.unpack("<d", tensor.get(_CONTENT) or tensor[_DOUBLES])[0])
    return None


def _float(data: bytes) -> float:
    """Return a float of 32 bits as it was written: 0.3 instead of 0.30000001192092896."""
    exact: float = _FLOAT.unpack(data)[0]
    for form in ("%.6g", "%.7g", "%.8g", "%.9g"):
        if _FLOAT.pack(short := float(form % exact)) == data:
            return short
    return exact


def _parts(data: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the number of each field of a message, and its integer or its bytes."""
    at = 0
    while at < len(data):
        key, at = _varint(data, at)
        if key & 7 == _VARINT:
            number, at = _varint(data, at)
            yield key >> 3, number - (number >> 63 << 64)
            continue
        length, at = _varint(data, at) if key & 7 == _DELIMITED else (_FIXED_BYTES[key & 7], at)
        if at + length > len(data):
            raise ValueError("a field is longer than its message")
        yield key >> 3, data[at : at + length]
        at += length


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the integer at an offset, and the offset after it."""
    if data[at] < 0x80:
        return data[at], at + 1
    number = 0
    for place, byte in enumerate(data[at : at + 10]):
        number |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            return number, at + place + 1
    raise ValueError("an integer does not end")


@lru_cache(maxsize=1024)
def _checksum(length: int) -> int:
    """Return the masked CRC-32C of a length. The package crc32c belongs to the server's extra."""
    crc = length ^ 0xFFFFFFFF
    for _ in range(64):
        crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    crc ^= 0xFFFFFFFF
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
