"""`nokv chmod`, `chown`: modes as chmod(1) has them, owners, and whole trees."""

from __future__ import annotations

import argparse
import os
import random
import subprocess
from pathlib import Path

import pytest

from nokv.cli.namespace.chmod_chown import Owner, changed_mode, mode_text, owner
from nokv.errors import NotFound

UMASK = 0o027
MODES = (0o000, 0o644, 0o755, 0o4711, 0o6750, 0o1777)


def random_mode(rng: random.Random) -> str:
    def clause() -> str:
        who = "".join(rng.sample("ugoa", rng.randint(0, 2)))
        bits = ["".join(rng.sample("rwxXst", rng.randint(0, 4))), rng.choice("ugo")]
        return who + "".join(rng.choice("+-=") + rng.choice(bits) for _ in range(rng.randint(1, 2)))

    return ",".join(clause() for _ in range(rng.randint(1, 3)))


@pytest.mark.skipif(os.uname().sysname != "Linux", reason="compares with GNU chmod")
def test_modes_are_those_of_chmod(tmp_path: Path) -> None:
    rng = random.Random(1)
    paths = [tmp_path / f"{kind}{mode:o}" for kind in "fd" for mode in MODES]
    for path in paths:
        path.mkdir() if path.name.startswith("d") else path.touch()
    for text in ["+x", "-w", "=r", "u+x", "a=rX", "g=u", *(random_mode(rng) for _ in range(80))]:
        for path in paths:
            path.chmod(int(path.name[1:], 8))
        # It warns, with code 1, where the umask keeps a bit: the modes are what counts.
        line = ["chmod", "--", text, *paths]
        done = subprocess.run(line, umask=UMASK, capture_output=True, check=False)
        assert b"invalid" not in done.stderr, text
        for path in paths:
            before, directory = int(path.name[1:], 8), path.name.startswith("d")
            found = changed_mode(mode_text(text), before, directory=directory, umask=UMASK)
            assert f"{found:o}" == f"{path.stat().st_mode & 0o7777:o}", (text, path.name)


@pytest.mark.parametrize("text", ["", "8", "77777", "u", "u+q", "z+x", "u+x,", "g=uo", "+x;"])
def test_wrong_modes(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError):
        mode_text(text)


def test_owners() -> None:
    assert owner("root") == owner("0") == Owner(0, None)
    assert owner("root:") == owner("0:0") == owner("root:0") == Owner(0, 0)
    assert owner(":12") == Owner(None, 12)
    for text in ("", ":", "no such user", "7:no such group", "4000000000:", "-1"):
        with pytest.raises(argparse.ArgumentTypeError):
            owner(text)


def test_trees(nokv) -> None:
    nokv("mkdir", "-p", "/own/a/b")
    nokv("ln", "-s", "a", "/own/link")
    assert nokv("chmod", "-R", "-x", "/own") == (0, "", "")
    assert {one["mode"] for one in nokv("ls", "-R", "--json", "/own").json()} == {"0644", "0777"}
    assert nokv("chmod", "-R", "a+rX", "/own").code == 0
    assert nokv("chown", "-R", "7:8", "/own").code == 0
    found = nokv("ls", "-R", "--json", "/own").json()
    assert {(one["uid"], one["gid"]) for one in found} == {(7, 8)}
    assert [one["mode"] for one in found] == ["0755", "0777", "0755"]
    assert nokv("chown", ":9", "/own/link").code == 0
    assert nokv("stat", "--json", "/own/a").json()[0]["gid"] == 9
    done = nokv("chmod", "-R", "u+w", "/own/none", "/own")
    assert (done.code, done.err) == (1, "nokv: /own/none: no such file or directory\n")


def test_a_large_directory_with_an_entry_that_vanishes(nokv, monkeypatch) -> None:
    """More than a page; what is gone meanwhile is named, and the rest is changed."""
    from nokv import connect_sync
    from nokv.client import AsyncClient

    names = [f"{number:04}" for number in range(1500)]
    nokv("mkdir", "/many")
    with connect_sync() as fs:
        fs.bulk_create("/many", names)
    chmod = AsyncClient.chmod

    async def racing(self, path: str, mode: int) -> object:
        if path == "/many/0700":
            raise NotFound(f"{path}: no such file or directory")
        return await chmod(self, path, mode)

    monkeypatch.setattr(AsyncClient, "chmod", racing)
    done = nokv("chmod", "-R", "600", "/many")
    assert (done.code, done.err) == (1, "nokv: /many/0700: no such file or directory\n")
    rows = nokv("ls", "--json", "/many").json()
    assert [one["name"] for one in rows if one["mode"] != "0600"] == ["0700"]
    assert len(rows) == len(names)
