"""`cite` keeps one generation of a file, whatever happens to the file."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.unit.agent.reserving import cluster, served

import nokv
from nokv.agent import Verbs
from nokv.cli.main import main
from nokv.errors import EvidenceGone, OutsideRoot
from nokv.types.values import Caller


def test_a_cited_generation_outlives_the_file() -> None:
    async def test() -> None:
        async with cluster() as running, running.connect() as fs:
            await fs.mkdir("/a")
            await fs.chmod("/a", 0o777)
            await fs.write_bytes("/a/secret", b"secret")
            async with running.connect(caller=Caller(1000, 1000), root="/a") as own:
                agent = Verbs(own)
                info = await own.write_bytes("/a/log", b"line\n" * 5000)
                await fs.snapshots.create("/a", "s")
                await own.write_bytes("/a/log", b"new")
                uri = f"nokv-native:///a/log@generation:{info.generation}#L3-9"
                for _ in range(2):
                    assert (await agent.cite(uri)).uri == uri
                present = (await agent.cite("/a/log")).uri
                await fs.snapshots.delete("s")
                await own.unlink("/a/log")
                for wanted, text in ((uri, "line"), (present, "new")):
                    assert (await agent.resolve(wanted)).lines[0][1] == text
                    assert (await agent.cite(wanted)).uri == wanted
                with pytest.raises(EvidenceGone):
                    await agent.cite("nokv-native:///a/log@generation:1")
                await Verbs(fs).cite("/a/secret")
                secret = (await fs.stat("/a/secret")).generation
                with pytest.raises(EvidenceGone):
                    await Verbs(fs).resolve(f"nokv-native:///a/log@generation:{secret}")
                with pytest.raises(OutsideRoot):
                    await agent.cite("/b/secret")

    asyncio.run(test())


def test_a_growing_log_is_kept_as_it_was() -> None:
    async def test() -> None:
        async with cluster() as running, running.connect() as fs:
            info = await fs.write_bytes("/log", b"one\n")
            await fs.append("/log", b"two\n")
            uri = f"nokv-native:///log@generation:{info.generation}"
            await Verbs(fs).cite(uri)
            await fs.remove("/log")
            assert (await Verbs(fs).resolve(uri)).lines == [(1, "one")]

    asyncio.run(test())


def test_on_the_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with served(tmp_path) as address:
        with nokv.connect_sync(address) as fs:
            generation = fs.write_bytes("/f", b"x").generation
        assert main(["cite", "/f", "--cluster", address]) == 0
        assert capsys.readouterr().out == f"nokv-native:///f@generation:{generation}\n"


@pytest.mark.parametrize("then", ["nothing", "append", "edit", "edit and append", "truncate"])
def test_a_grown_log_can_be_cited_across_an_accepted_copy(then: str) -> None:
    async def test() -> None:
        async with cluster() as running, running.connect() as fs:
            await fs.mkdir("/d/logs", parents=True)
            info = await fs.write_bytes("/d/logs/log", b"one\n")
            uri = f"nokv-native:///d/logs/log@generation:{info.generation}"
            if then == "truncate":
                await fs.truncate("/d/logs/log", 0)
                await fs.truncate("/d/logs/log", 4)
            await fs.append("/d/logs/log", b"two\n")
            run = await fs.runs.start("/d")
            if "edit" in then:
                await fs.patch(f"{run.copy}/logs/log", 0, b"ONE")
            await fs.runs.accept(run.name)
            if "append" in then:
                await fs.append("/d/logs/log", b"three\n")
            if then in {"nothing", "append"}:
                found = await Verbs(fs).resolve(uri)
                assert (found.lines, found.current) == ([(1, "one")], True)
            else:
                with pytest.raises(EvidenceGone):
                    await Verbs(fs).resolve(uri)

    asyncio.run(test())
