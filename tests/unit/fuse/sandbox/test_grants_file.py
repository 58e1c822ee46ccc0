"""The user's file of grants, and the programs that its entries match."""

from __future__ import annotations

from pathlib import Path

import pytest

from nokv.errors import ConfigError, NotPermitted
from nokv_fuse.sandbox.grants import Grants, Published, Upstream
from nokv_fuse.sandbox.grants_file import find_entry, read_entries

FILE = Path("grants.toml")


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/a")
    monkeypatch.setenv("PATH", f"project:{tmp_path}/bin")
    for name in ("bin/agent", "bin/node", "project/own"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch(0o755)
    Path("bin/agent").write_text("#!/usr/bin/env -S node --quiet\n")
    FILE.write_text('[agent]\nenv = ["PATH", "UNSET"]\n')


def entry(*command: str) -> tuple[Grants, list[str]] | None:
    return find_entry(FILE, list(command), [Path("project").absolute()])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_each_grant_is_read(encoding: str) -> None:
    text = """[a]
        read = ["~/b", "$HOME/c"]
        home = "/d"
        env = "KEY"
        allow = ["Model:80"]
        proxy = "proxy:3128"
        conversations = "~/.a/chats"
        publish = [5173, "0:80"]"""
    FILE.write_text(text, encoding, newline="\r\n")
    files, ports = (["/home/a/b", "/home/a/c"], "/d"), [Published(5173, 5173), Published(80, 0)]
    grants = Grants(*files, ["KEY"], [("model", 80)], Upstream(("proxy", 3128)), ports)
    grants = grants._replace(conversations=[".a/chats"])
    assert read_entries(FILE) == {"a": grants}
    more = grants.plus(Grants(home="/e", env=["B"], publish=[Published(80, 81)]))
    assert more == grants._replace(home="/e", env=["KEY", "B"], publish=[ports[0], (80, 81)])


@pytest.mark.parametrize(
    "text",
    [
        *('read = "/a"', '["/bin/a"]', "[a.b]", 'a.reed = "/a"', 'a.read = "b"', 'a.home = ["/a"]'),
        *('a.env = "A=hidden"', 'a.proxy = "socks5://a:hidden@b:1"', "a.publish = 65536", "[a"),
        *('a.home = "~/agents/$USER/a"', 'a.read = "$HOME/${PROJECT}"'),
    ],
)
def test_a_mistake_names_the_file_and_no_secret(text: str) -> None:
    FILE.write_text(text)
    with pytest.raises(ConfigError, match=FILE.name) as raised:
        read_entries(FILE)
    assert "hidden" not in str(raised.value)


def test_the_checked_program_and_interpreter_are_started(tmp_path: Path) -> None:
    command = [f"{tmp_path}/bin/node", "--quiet", f"{tmp_path}/bin/agent", "x"]
    assert (entry("agent", "x"), entry("node")) == ((Grants(env=["PATH"]), command), None)


@pytest.mark.parametrize(
    ("link", "target"),
    [
        ("project/agent", "../bin/node"),
        ("project/node", "own"),
        ("bin/agent", "../project/own"),
        ("bin/agent", "../project/only-in-the-copy"),
        ("bin/node", "../project/only-in-the-copy"),
        ("grants.toml", "project/own"),
    ],
)
def test_nothing_in_the_project_gets_or_gives_grants(link: str, target: str) -> None:
    Path(link).unlink(missing_ok=True)
    Path(link).symlink_to(target)
    with pytest.raises(NotPermitted):
        entry("agent")
