"""What a download does to local files that exist, and to devices, FIFOs and links."""

from __future__ import annotations

import asyncio
import os
import stat
import struct
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest
from tests.unit.client.loopback import client

from nokv.client import AsyncClient

ROOT = os.geteuid() == 0
MINOR_FULL = 7  # /dev/full of every Linux
SIZES = (100, 300_000)  # in the metadata, and in an object of its own


def run(test: Callable[[AsyncClient], Awaitable[None]]) -> None:
    async def whole() -> None:
        async with asyncio.timeout(60), client(1) as (_, fs):
            for size in SIZES:
                await fs.write_bytes(f"/{size}", os.urandom(size), mode=0o666)
            await test(fs)

    asyncio.run(whole())


@pytest.fixture
def umask() -> Iterator[None]:
    before = os.umask(0o027)
    yield
    os.umask(before)


def access(path: Path) -> tuple[int, int, int]:
    found = path.stat()
    return found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)


@pytest.mark.usefixtures("umask")
def test_a_new_file_obeys_the_umask(tmp_path: Path) -> None:
    async def test(fs: AsyncClient) -> None:
        for size in SIZES:
            await fs.get_file(f"/{size}", tmp_path / f"{size}")
            assert access(tmp_path / f"{size}")[2] == 0o640

    run(test)


@pytest.mark.usefixtures("umask")
@pytest.mark.parametrize("mode", [0o600, 0o664, 0o444])
def test_an_existing_file_keeps_its_mode_and_owner(tmp_path: Path, mode: int) -> None:
    async def test(fs: AsyncClient) -> None:
        for size in SIZES:
            local = tmp_path / f"{size}"
            local.write_bytes(b"old")
            if ROOT:
                os.chown(local, 1000, 1001)
            local.chmod(mode)
            before = access(local)
            await fs.get_file(f"/{size}", local)
            assert access(local) == before
            assert local.read_bytes() == await fs.read_bytes(f"/{size}")

    run(test)


def test_an_access_control_list_remains(tmp_path: Path) -> None:
    """Of a file that user 1000 may read, though its group may not."""
    local = tmp_path / "f"
    local.touch()
    none = 2**32 - 1
    entries = [(1, 6, none), (2, 4, 1000), (4, 0, none), (16, 4, none), (32, 0, none)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    os.setxattr(local, "system.posix_acl_access", acl)

    async def test(fs: AsyncClient) -> None:
        await fs.get_file("/100", local)
        assert os.getxattr(local, "system.posix_acl_access") == acl

    run(test)


def test_a_link_still_leads_to_its_file(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    for name in ("there", "missing"):
        (tmp_path / name).symlink_to(f"real/{name}")
    (tmp_path / "real/there").touch(0o600)

    async def test(fs: AsyncClient) -> None:
        for name in ("there", "missing"):
            await fs.get_file("/100", tmp_path / name)
            assert (tmp_path / name).is_symlink()
            assert (tmp_path / "real" / name).read_bytes() == await fs.read_bytes("/100")

    run(test)
    assert {path.name for path in tmp_path.rglob("*")} == {"real", "there", "missing"}


@pytest.mark.parametrize("size", SIZES)
def test_a_fifo_receives_the_bytes(tmp_path: Path, size: int) -> None:
    """Its reader may come late, and be slow."""
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)

    async def test(fs: AsyncClient) -> None:
        waiting = asyncio.create_task(fs.get_file(f"/{size}", fifo))
        done, _ = await asyncio.wait([waiting], timeout=0.2)
        assert not done
        assert await asyncio.to_thread(fifo.read_bytes) == await fs.read_bytes(f"/{size}")
        await waiting
        waiting = asyncio.create_task(fs.get_file(f"/{size}", fifo))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting], timeout=10)
        assert waiting.cancelled()

    run(test)
    assert fifo.is_fifo()


@pytest.mark.skipif(not ROOT, reason="makes a device")
def test_a_device_receives_the_bytes(tmp_path: Path) -> None:
    device = tmp_path / "full"
    os.mknod(device, stat.S_IFCHR | 0o600, os.makedev(1, MINOR_FULL))

    async def test(fs: AsyncClient) -> None:
        for size in SIZES:
            with pytest.raises(OSError, match="No space left") as caught:
                await fs.get_file(f"/{size}", device)
            assert caught.value.filename == str(device)

    run(test)
    assert device.is_char_device()


def test_later_output_follows_what_went_to_standard_output(capfdbinary) -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.get_file("/100", "/proc/self/fd/1")
        os.write(1, b"after")
        assert capfdbinary.readouterr().out == await fs.read_bytes("/100") + b"after"

    run(test)


def test_an_open_file_is_appended_to(tmp_path: Path) -> None:
    """`nokv get /x /dev/stdout >> log` must not cut the log."""

    async def test(fs: AsyncClient) -> None:
        with (tmp_path / "log").open("ab") as log:
            log.write(b"before")
            log.flush()
            (tmp_path / "link").symlink_to(f"/proc/self/fd/{log.fileno()}")
            await fs.get_file("/100", f"/dev/fd/{log.fileno()}")
            await fs.get_file("/100", tmp_path / "link")
        whole = b"before" + 2 * await fs.read_bytes("/100")
        assert (tmp_path / "log").read_bytes() == whole

    run(test)


@pytest.mark.parametrize("name", [255 * "n", 85 * "漢", 63 * "🙂"])
def test_long_names(tmp_path: Path, name: str) -> None:
    async def test(fs: AsyncClient) -> None:
        for size in SIZES:
            await fs.get_file(f"/{size}", tmp_path / name)

    run(test)
    assert [path.name for path in tmp_path.iterdir()] == [name]


@pytest.mark.more
def test_holes_stay_holes(tmp_path: Path) -> None:
    page, length = os.urandom(4096), 40 << 20
    data = bytearray(length)
    places = [3 << 20, (9 << 20) + 8192, (9 << 20) + 16384, length - 4096]
    for at in places:
        data[at : at + 4096] = page

    async def test(fs: AsyncClient) -> None:
        await fs.write_bytes("/sparse", bytes(data))
        await fs.write_bytes("/empty", bytes(length + 1))
        for name in ("sparse", "empty"):
            await fs.get_file(f"/{name}", tmp_path / name)

    run(test)
    assert (tmp_path / "sparse").read_bytes() == data
    assert (tmp_path / "sparse").stat().st_blocks * 512 <= 64 << 10
    assert (tmp_path / "empty").stat().st_size == length + 1
    assert (tmp_path / "empty").stat().st_blocks == 0


def test_errors_name_the_local_file(tmp_path: Path) -> None:
    (tmp_path / "directory").mkdir()

    async def test(fs: AsyncClient) -> None:
        for size in SIZES:
            for local in (tmp_path / "no" / "f", tmp_path / "directory"):
                with pytest.raises(OSError, match=r"\[Errno") as caught:
                    await fs.get_file(f"/{size}", local)
                assert caught.value.filename == str(local)

    run(test)
    assert [path.name for path in tmp_path.iterdir()] == ["directory"]


@pytest.mark.skipif(not ROOT, reason="acts as two users")
def test_a_file_of_another_user_is_not_taken_over() -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o777)
        theirs = Path(folder, "theirs")
        theirs.write_text("theirs")
        theirs.chmod(0o666)

        async def test(fs: AsyncClient) -> None:
            os.seteuid(1000)
            try:
                with pytest.raises(PermissionError, match="delete it first") as caught:
                    await fs.get_file("/100", theirs)
            finally:
                os.seteuid(0)
            assert caught.value.filename == str(theirs)

        run(test)
        assert theirs.read_text() == "theirs"
        assert [path.name for path in Path(folder).iterdir()] == ["theirs"]
