"""The decoder of the kernel's requests: right for whole ones, and safe for any bytes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.types.values import Attr
from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.protocol import HEADER, LAYOUTS, Malformed, Opcode


def message(opcode: int, body: bytes, length: int | None = None) -> memoryview:
    size = HEADER.size + len(body)
    header = HEADER.pack(size if length is None else length, opcode, 7, 3, 1000, 100, 42, 0, 0)
    return memoryview(header + body)


def decoded(data: memoryview) -> object:
    return protocol.decode(protocol.decode_header(data), data)


# The bodies as Linux 6.18 sent them for: mv a b; write(fd, "hello"); touch -d @-1; getfattr -n.
@pytest.mark.parametrize(
    ("opcode", "body", "expected"),
    [
        (Opcode.LOOKUP, b"a\0", protocol.Name(b"a")),
        (
            Opcode.RENAME2,
            (1).to_bytes(8, "little") + (1).to_bytes(8, "little") + b"a\0b\0",
            protocol.Rename2(1, 1, b"a", b"b"),
        ),
        (
            Opcode.WRITE,
            b"".join(n.to_bytes(8, "little") for n in (9, 4096, 5, 0, 0x8001)) + b"hel\0o",
            protocol.Write(9, 4096, 5, 0, 0, 0x8001, b"hel\0o"),
        ),
        (
            Opcode.SETATTR,
            b"".join(n.to_bytes(8, "little") for n in (0x30, 0, 0, 0))
            + b"\xff" * 8
            + b"\xff" * 8
            + bytes(40),
            protocol.SetAttr(0x30, 0, 0, 0, -1, -1, 0, 0, 0, 0, 0),
        ),
        (
            Opcode.SETXATTR,
            (3).to_bytes(4, "little") + (1).to_bytes(4, "little") + b"user.a\0x\0y",
            protocol.SetXattr(3, 1, b"user.a", b"x\0y"),
        ),
    ],
)
def test_requests(opcode: int, body: bytes, expected: object) -> None:
    assert decoded(message(opcode, body)) == expected


@given(st.sampled_from([*LAYOUTS, 1000]), st.binary(max_size=120), st.integers(0, 200))
def test_any_bytes_give_a_request_or_a_typed_error(opcode: int, body: bytes, length: int) -> None:
    for claimed in (None, length):
        data = message(opcode, body, claimed)
        try:
            found = decoded(data)
            if opcode == Opcode.BATCH_FORGET:
                list(protocol.forgotten(found))
        except Malformed:
            continue
        assert found is None if opcode == 1000 else isinstance(found, LAYOUTS[opcode].kind)


@given(st.sampled_from([*LAYOUTS]), st.data())
def test_a_truncated_request_is_refused(opcode: int, data: st.DataObject) -> None:
    layout = LAYOUTS[opcode]
    whole = message(opcode, bytes(layout.numbers.size) + b"name\0" * layout.names)
    assert isinstance(decoded(whole), layout.kind)
    cut = whole[: data.draw(st.integers(0, len(whole) - 1))]
    with pytest.raises(Malformed):
        decoded(cut)


def test_times_before_1970() -> None:
    attr = Attr(0, 5, 0o100644, 0, 0, 1, 10, -1, 1_500_000_000, 0, 1, 1)
    data = protocol.encode_attributes(5, attr, 0.5)
    assert int.from_bytes(data[8:12], "little") == 500_000_000
    atime_s, mtime_s = data[40:48], data[48:56]
    assert int.from_bytes(atime_s, "little", signed=True) == -1
    assert int.from_bytes(mtime_s, "little") == 1
    assert int.from_bytes(data[64:68], "little") == 999_999_999
