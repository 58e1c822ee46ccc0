"""Which paths a user may grant to a confined command, and which ones a program needs."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from nokv.errors import UsageError
from nokv_fuse.sandbox.conversations import parse_folder
from nokv_fuse.sandbox.files import Files


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("local/state/in", "local/bin", "local/lib", "venv/bin", "venv/lib", "home"):
        Path(name).mkdir(parents=True)
    Path("link").symlink_to("local/state")
    Path("loop").symlink_to("loop")
    Path("home/link").symlink_to("../venv")


def files(*read: str, home: str = "") -> Files:
    return Files(Path("/mnt/copy"), read, home, {Path("local/state").absolute(): "state"})


def test_no_grant_overlaps_a_protected_path() -> None:
    for path in ("local", "local/state/in", "link", "link/..", "loop", "/", "//proc", "/tmp"):
        with pytest.raises(UsageError):
            files(path)
        with pytest.raises(UsageError):
            files(home=path)


def test_a_link_in_the_home_is_not_granted() -> None:
    with pytest.raises(UsageError):
        files("home/link", home="home")


def test_the_hint_grants_all_that_a_program_needs(tmp_path: Path) -> None:
    Path("python").touch(0o755)
    Path("venv/bin/python").symlink_to("../../python")
    Path("local/bin/agent").touch(0o755)
    Path("local/bin/agent").write_text(f"#!{tmp_path}/venv/bin/python -u\n")
    with pytest.raises(UsageError) as raised:
        files().need_program("local/bin/agent", str(tmp_path))
    named = shlex.split(raised.value.hint)[2::2]
    assert named == [str(tmp_path / name) for name in ("local/bin/agent", "venv", "python")]
    files(*named).need_program("local/bin/agent", str(tmp_path))


@pytest.mark.parametrize(
    "link", [".codex", ".codex/sessions", ".conversations", ".config/git/config", "python", "code"]
)
def test_no_link_leads_to_a_mount_point(link: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    Path("python").touch()
    Path("home", link).parent.mkdir(parents=True, exist_ok=True)
    Path("home", link).symlink_to(tmp_path / "venv/lib")
    with pytest.raises(UsageError):
        Files(tmp_path / "code/copy", ["python"], "home", {}).prepare_home(Path("place"))
    assert not any(Path("venv/lib").iterdir())


@pytest.mark.parametrize("text", ["~", "~/", "/etc", "../a", "a/../..", "~/$USER", "."])
def test_conversations_are_below_the_home(text: str) -> None:
    assert parse_folder("~/.a/b") == parse_folder(f"{Path.home()}/.a/b/") == ".a/b"
    with pytest.raises(ValueError, match="home"):
        parse_folder(text)


def test_the_hidden_tools_of_a_project_are_named(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", f"{tmp_path}/local/bin")
    monkeypatch.setenv("RUSTUP_HOME", f"{tmp_path}/venv")
    for name in "Cargo.lock", "local/bin/rustup", "local/bin/pnpm":
        Path(name).touch(0o755)
    Path("local/bin/cargo").symlink_to("rustup")
    [warning] = files().hidden_tools(tmp_path)
    named = shlex.split(warning.hint)[2::2]
    assert named == [f"{tmp_path}/local/bin", f"{tmp_path}/venv"]
    assert not list(files(*named).hidden_tools(tmp_path))
