"""Inline bytes above `inline_max` move to packs, and nobody notices."""

import pytest
from tests.unit.client.files.test_bodies import noise
from tests.unit.server.worker.rewriting import FILES, SIZE, _nothing, on_volume

from nokv.server.worker.inline_mover import InlineMover
from nokv.state.reads import list_inline
from nokv.types.commands import DelegateWrites, SetAttr
from nokv.types.delegations import Delegate
from nokv.types.values import At, InodeFlag

DATA = noise(SIZE, 99)


def mover_of(volume, pace=_nothing, **how):
    return InlineMover(
        volume,
        0,
        lambda: volume.running.operator(**how),
        4096,
        now_s=lambda: volume.now_s,
        pace=pace,
    )


async def write(fs, path, data=DATA):
    await fs.write_bytes(path, data[:3000])
    await fs.append(path, data[3000:])


async def moved(volume):
    return await volume.collect() - len(FILES)


def test_every_file_moves_and_nobody_notices(monkeypatch):
    monkeypatch.setattr(list_inline, "PAGE_BYTES", 2 * SIZE)

    async def test(volume):
        async def seen():
            files = [(await fs.stat(one), await fs.read_bytes(one)) for one in paths]
            txn = volume.running.machine._txn
            return (
                files,
                [one async for one in fs.events()],
                {**txn.delegations.rows},
                {**txn.writers},
            )

        paths = ["/set/a", "/set/immutable", "/w/a", "/z/zeros"]
        async with volume.connect() as fs:
            await fs.workspaces.create("/w")
            await fs.workspaces.create("/z")
            for path in (*paths, "/trashed"):
                await write(fs, path, bytes(SIZE) if "zeros" in path else DATA)
            await write(fs, "/small", DATA[:4096])
            entry, run = await fs.trash.put("/trashed"), await fs.runs.start("/z")
            for op in (
                SetAttr(At(path=(b"set", b"immutable")), flags=int(InodeFlag.IMMUTABLE)),
                DelegateWrites(At(path=(b"w",)), inodes=1),
                Delegate(view=0, inode=(await fs.stat("/set")).inode, holder=7),
            ):
                await fs.core.propose(op, (), 20.0)
            before = await seen()
            await mover_of(volume).run_now()
            assert await seen() == before
            await fs.trash.restore(entry)
            assert await fs.read_bytes("/trashed") == DATA
            await fs.runs.accept(run.name)
        assert await moved(volume) == 5

    on_volume(test)


@pytest.mark.parametrize("change", ["patch", "truncate", "write_bytes"])
def test_a_write_during_the_move_wins(change):
    arguments, expected = {
        "patch": ((1, b"new"), DATA[:1] + b"new" + DATA[4:]),
        "truncate": ((9,), DATA[:9]),
        "write_bytes": ((b"new",), b"new"),
    }[change]

    async def test(volume):
        async def interfere(point):
            if point == "publish":
                await getattr(fs, change)("/f", *arguments)

        async with volume.connect() as fs:
            await write(fs, "/f")
            await mover_of(volume, fault_point=interfere).run_now()
            assert await fs.read_bytes("/f") == expected
            await fs.unlink("/f")
        assert await moved(volume) == 0

    on_volume(test)


def test_it_waits_for_writers_and_leaves_an_idle_cluster_alone():
    async def test(volume):
        async def pace(examined):
            pages.append(examined)

        async def tick():
            volume.now_s += 60
            await mover.run_if_due()
            return await moved(volume)

        pages, mover = [], mover_of(volume, pace)
        await tick()
        async with volume.connect() as fs:
            await write(fs, "/f")
        assert [await tick(), await tick()] == [0, 1]
        pages.clear()
        assert [await tick(), await tick(), pages] == [1, 1, []]

    on_volume(test)
