"""The command line without a cluster: what it refuses, what it loads, how it ends."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from nokv.admin.store import claim
from nokv.cli.admin.up_down import parse_store
from nokv.cli.exit_codes import EXIT_BROKEN_PIPE, EXIT_INTERRUPTED
from nokv.cli.main import COMMANDS, GROUPS, main, parser_of
from nokv.client.cluster import node_routing
from nokv.local.folder import ClusterFolder, NodePorts, create
from nokv.local.ports import free_ports
from nokv.server.config import load
from nokv.server.datadir import lock, read_identity
from nokv.settings.default_cluster import default_folder

CLIENT_COMMANDS = ["ls", "stat /a", "tree", "du", "cat /a", "get /a b", "put - /a", "mkdir /a"]
CLIENT_COMMANDS += ["rm /a", "mv /a /b", "ln /a /b", "chmod 644 /a", "publish . /a", "status"]
CLIENT_COMMANDS += [
    "cp /a /b",
    "quota get /a",
    "snapshot list",
    "clone /a /b",
    "workspace list",
    "rollback /a s",
]


@pytest.fixture(autouse=True)
def _nobodys_cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("NOKV_CLUSTER", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "xdg"))


def test_status_of_a_directory(tmp_path: Path, capsys) -> None:
    create(tmp_path / "one", [NodePorts(1, *free_ports(3))])
    assert main(["status", "--dir", str(tmp_path / "one")]) == 1
    assert f"{tmp_path}/one" in capsys.readouterr().err
    for extra in ([], ["--cluster", "127.0.0.1:1"]):
        assert main(["status", "--dir", str(tmp_path / "none"), *extra]) == 2


def test_down_names_the_objects_that_remain(tmp_path: Path, capsys) -> None:
    ports = [NodePorts(1, *free_ports(3))]
    for number, (store, place) in enumerate(
        {
            "": "",
            f"local:{tmp_path}/mine": f"local:{tmp_path}/mine",
            "s3://bucket/a/b": "s3://bucket/a/b/",
        }.items()
    ):
        folder = tmp_path / str(number)
        create(folder, ports, store=parse_store(store))
        assert main(["down", "--dir", str(folder), "--remove"]) == 0
        said = capsys.readouterr().out
        assert not folder.exists()
        assert ("objects remain" in said, place in said) == (bool(place), True)


def test_down_removes_nothing_while_another_program_serves_a_node(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("nokv.cli.admin.up_down.ENDING_S", 0.0)
    data = create(tmp_path, [NodePorts(1, *free_ports(3))]).node_path(1) / "data"
    with open(lock(data), "rb"):
        assert main(["down", "--dir", str(tmp_path), "--remove"]) != 0
    assert (data / "node.json").exists()


def program(*arguments: str, flags: tuple[str, ...] = ()) -> list[str]:
    return [sys.executable, *flags, "-m", "nokv.cli", *arguments]


@pytest.mark.parametrize("command", [*COMMANDS])
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert shown.startswith(f"usage: nokv {command}")
    summary = COMMANDS[command].summary
    assert summary[1:] in shown


def test_help_lists_each_command_under_one_heading(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    shown = capsys.readouterr().out
    sections = dict(re.findall(r"^  (\w.*):\n((?:    .*\n)+)", shown, re.MULTILINE))
    assert list(sections) == list(GROUPS)
    listed = re.findall(r"^    (\S+)", "".join(sections.values()), re.MULTILINE)
    (commands,) = (action.choices for action in parser_of()._actions if action.dest == "command")
    assert listed == list(commands)
    assert "NOKV_CLUSTER" in shown


@pytest.mark.parametrize(
    "line",
    [
        "token create a --user 1 --expires",
        "token extend a --expires",
        "backup create --retention",
        "rollback /a s --keep",
    ],
)
def test_ttl_equals_the_released_option(line: str) -> None:
    *words, released = line.split()
    parse = parser_of(words[0]).parse_args
    assert parse([*words, "--ttl", "5h"]) == parse([*words, released, "5h"]) != parse(words)


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("nokv ")


WRONG = ["", "lss", "ls --bogus", "cat", "mv /a", "chmod 9 /a", "ls --cluster", "config"]
WRONG += ["publish --replace --merge . /a", "config check --set nonsense", "up --nodes 8"]
WRONG += ["init --node 1", "--cluster 127.0.0.1:x ls", "debug record 93"]
WRONG += ["debug state . --family none", "cat --length -1 /a", "cat --offset -1 /a", "tree -L -1"]
WRONG += ["snapshot create /a", "snapshot create /a --name s --ttl 1d --hold", "rollback /a"]
WRONG += ["snapshot create /a --name s --ttl 7", "workspace", "clone /a", "ls --at"]


@pytest.mark.parametrize("line", WRONG)
def test_wrong_usage_is_2(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(line.split()) == 2
    assert capsys.readouterr().err


@pytest.mark.parametrize("line", CLIENT_COMMANDS)
def test_no_cluster_is_named(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(line.split()) == 2
    error = capsys.readouterr().err.splitlines()
    assert error[0] == "nokv: no cluster is named"
    assert error[1].startswith("hint: set NOKV_CLUSTER")
    assert len(error) == 2


def test_an_unreachable_cluster_is_1(capsys: pytest.CaptureFixture[str]) -> None:
    for line in (
        "ls --cluster 127.0.0.1:1 --timeout 0.2 /",
        "--cluster 127.0.0.1:1 --timeout 0.2 ls /",
        "status --cluster 127.0.0.1:1",
    ):
        assert main(line.split()) == 1
    shown = capsys.readouterr()
    assert shown.err.count("could be reached") == 2
    assert "unreachable" in shown.out


def test_a_terminal_shows_what_a_command_waits_for(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_routing, "PATIENCE_S", 0)
    line = ["ls", "--cluster", "127.0.0.1:1", "--timeout", "0.5", "/"]
    assert main(line) == 1
    silent = capsys.readouterr().err
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert main(line) == 1
    waiting = "nokv: waiting for a node to answer at 127.0.0.1:1\n"
    assert capsys.readouterr().err == waiting + silent


def test_status_of_an_unreachable_cluster_in_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", "--json", "--cluster", "127.0.0.1:1,127.0.0.1:2"]) == 1
    found = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [one["reachable"] for one in found] == [False, False]
    assert all(one["error"] for one in found)


def test_errors_of_the_system_are_one_line(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    missing = tmp_path / "no\nfile"
    assert main(["config", "check", str(missing)]) == 2
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 2
    assert "no\\nfile" in lines[0]


def test_optimised_python_is_refused() -> None:
    done = subprocess.run(program("--version", flags=("-O",)), capture_output=True, check=False)
    assert done.returncode == 2
    assert b"assertions are off" in done.stderr
    assert done.stdout == b""


def test_a_reader_that_goes_away(tmp_path: Path) -> None:
    value = tmp_path / "value"
    value.write_bytes(b"\xdc\xff\xff" + b"\x01" * 0xFFFF)
    with subprocess.Popen(
        program("debug", "record", str(value)), stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait() == EXIT_BROKEN_PIPE


@pytest.mark.parametrize("line", ["version", "config example"])
def test_a_full_disk_behind_standard_output(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is noticed while printing, or at the end."""
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(
            program(*line.split()), stdout=full, stderr=subprocess.PIPE, text=True, check=False
        )
    assert (done.returncode, done.stderr) == (1, "nokv: standard output: no space left on device\n")


def test_an_interrupt_is_quiet(tmp_path: Path) -> None:
    reading = tmp_path / "reading"
    os.mkfifo(reading)
    with subprocess.Popen(program("debug", "record", str(reading)), stderr=subprocess.PIPE) as one:
        # Opening the other end of a FIFO succeeds once the program has opened its own.
        with reading.open("wb"):
            one.send_signal(signal.SIGINT)
            assert one.wait() == EXIT_INTERRUPTED
        assert one.stderr is not None
        assert one.stderr.read() == b""


@pytest.mark.parametrize("closed", ["<&-", ">&-"])
def test_closed_streams_are_one_line(closed: str) -> None:
    line = f"{sys.executable} -m nokv.cli --cluster 127.0.0.1:1 --timeout 0.1 put - /a {closed}"
    done = subprocess.run(line, shell=True, stderr=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1
    assert "is closed" in done.stderr


LOADED = """
import sys
from nokv.cli.main import main
code = main(sys.argv[1:])
print(sorted(name for name in sys.modules if name.split(".")[0] in {heads!r} or name in {names!r}))
"""


def loaded(*arguments: str, heads: tuple[str, ...] = (), names: tuple[str, ...] = ()) -> str:
    text = LOADED.format(heads=heads, names=names)
    done = subprocess.run(
        [sys.executable, "-c", text, *arguments], capture_output=True, text=True, check=True
    )
    return done.stdout.splitlines()[-1]


def test_help_loads_next_to_nothing() -> None:
    assert loaded("--help", heads=("asyncio", "rich", "msgspec", "botocore", "obstore")) == "[]"


def test_client_commands_load_no_server() -> None:
    heads = (
        "lmdb",
        "pysyncobj",
        "crc32c",
        "cryptography",
        "uvloop",
        "nokv_replication",
        "rich",
        "botocore",
        "http",
    )
    names = ("nokv.server", "nokv.state", "nokv.kv")
    line = ("--cluster", "127.0.0.1:1", "--timeout", "0.1", "ls", "/")
    assert loaded(*line, heads=heads, names=names) == "[]"


def test_config_check(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "node.toml"
    config.write_text(
        'data_dir = "data"\n[peer]\nlisten = "127.0.0.1:7201"\n[rpc]\nlisten = "127.0.0.1:7101"\n'
    )
    assert main(["config", "check", str(config)]) == 0
    assert str(tmp_path / "data") in capsys.readouterr().out
    assert main(["config", "check", "--config", str(config), "--set", "rpc.listn=x"]) == 2
    assert "rpc.listen" in capsys.readouterr().err
    assert main(["config", "check", str(config), "--set", "log.segment_bytes=many"]) == 2
    assert "log.segment_bytes" in capsys.readouterr().err


def test_a_directory_without_a_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["down", "--dir", str(tmp_path)]) == 2
    assert "nokv up" in capsys.readouterr().err
    (tmp_path / "cluster.json").write_text("[]")
    assert main(["down", "--dir", str(tmp_path)]) == 2
    assert main(["up", "--dir", str(tmp_path)]) == 2


def test_the_doctor_on_a_machine_alone(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--json", "--dir", str(tmp_path)]) == 0
    findings = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert {one["level"] for one in findings} <= {"ok", "warning"}
    assert any("fdatasync" in one["text"] for one in findings)
    assert main(["doctor", "--config", str(tmp_path / "none.toml")]) == 1
    assert "FAIL" in capsys.readouterr().out


def test_a_node_is_asked_where_its_settings_are_all_that_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "node.toml"
    config.write_text(
        'data_dir = "data"\n[peer]\nlisten = "127.0.0.1:2"\n[rpc]\nlisten = "127.0.0.1:1"\n'
    )
    assert main(["member", "list", "--config", str(config), "--timeout", "0.2"]) == 1
    assert "127.0.0.1:1" in capsys.readouterr().err
    named = ["--cluster", "127.0.0.1:3", "--timeout", "0.2"]
    assert main(["member", "list", "--config", str(config), *named]) == 1
    told = capsys.readouterr().err
    assert "127.0.0.1:3" in told
    assert "127.0.0.1:1:" not in told


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("line", ["gc status", "fsck", "member remove 2", "backup list"])
def test_the_settings_in_the_working_directory_name_the_node(
    line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = create(tmp_path / "other", [NodePorts(1, *free_ports(3))])
    if line != "backup list":  # it needs no token, so it prefers the cluster of `nokv up`
        create(default_folder(), [NodePorts(1, *free_ports(3))])
    monkeypatch.chdir(folder.node_path(1))
    assert main([*line.split(), "--timeout", "0.1"]) == 1
    assert folder.addresses in capsys.readouterr().err


def test_the_doctor_on_macos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("fdatasync", "getxattr", "posix_fadvise", "posix_fallocate", "O_PATH"):
        monkeypatch.delattr(f"os.{name}")
    monkeypatch.setattr("sys.platform", "darwin")
    assert main(["doctor", "--dir", str(tmp_path)]) == 0


def test_the_doctor_without_a_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    assert main(["doctor"]) == 0


@pytest.mark.parametrize("name", ["store", "node-1"])
def test_up_takes_over_no_folder_of_the_user(name: str, tmp_path: Path) -> None:
    (tmp_path / name).mkdir()
    (tmp_path / name / "mine").touch()
    assert main(["up", "--dir", str(tmp_path), "--free-ports"])
    assert not (tmp_path / "cluster.json").exists()


def test_up_accepts_as_many_shards_as_a_volume_can_have(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nokv.cli.admin.up_down._ephemeral", lambda *_: 0)
    assert [main(["up", "--ephemeral", "--shards", count]) for count in ("256", "257")] == [0, 2]


def test_a_moved_folder_does_not_start_on_an_empty_store(tmp_path: Path) -> None:
    old = create(tmp_path / "old", [NodePorts(1, *free_ports(3))])
    claim(read_identity(old.node_path(1) / "data").cluster.volume, tmp_path / "claimed")
    new = old.path.rename(tmp_path / "new")
    assert main(["up", "--dir", str(new)]) == 2
    assert not old.path.exists()
    old.path.symlink_to(new)
    ClusterFolder(new).check_place()


def test_a_missing_directory_for_backups_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = {"backup.every_ms": "1.5 h", "backup.to": f"file:{tmp_path}/backups"}
    folder = create(tmp_path / "c", [NodePorts(1, *free_ports(3))], settings=settings)
    config = folder.node_path(1) / "node.toml"
    assert load(config).backup.every_ms == 5_400_000
    for is_missing in (True, False):
        assert main(["config", "check", str(config)]) == 0
        assert (f"{tmp_path}/backups" in capsys.readouterr().err) == is_missing
        (tmp_path / "backups").mkdir(exist_ok=True)


def test_the_store_of_another_volume_is_refused_at_once(tmp_path: Path) -> None:
    config = tmp_path / "node.toml"
    listens = '[peer]\nlisten = "127.0.0.1:7201"\n[rpc]\nlisten = "127.0.0.1:7101"\n'
    config.write_text(f'data_dir = "data"\n{listens}')
    (tmp_path / "volume.json").write_text("{}")
    init = ["init", "--config", str(config), "--node", "1", "--store"]
    assert main([*init, f"local:{tmp_path}"]) == 2
    assert main([*init, f"local:{tmp_path}/new"]) == 0


@pytest.mark.more
def test_the_doctor_of_a_stopped_node_leaves_the_default_cluster_alone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    create(default_folder(), [NodePorts(1, 3, 2, 1)])
    assert main(["doctor", "--dir", str(tmp_path)]) == 0
    assert str(default_folder()) in capsys.readouterr().out
    other = create(tmp_path / "other", [NodePorts(1, *free_ports(3))])
    assert main(["doctor", "--config", str(other.node_path(1) / "node.toml")]) == 0
    assert str(default_folder()) not in capsys.readouterr().out


@pytest.mark.parametrize("data_dir", ["", "$NO_SUCH_VARIABLE/nokv"])
def test_a_data_directory_that_is_no_path_is_refused(data_dir: str, tmp_path: Path) -> None:
    config = tmp_path / "node.toml"
    listens = '[peer]\nlisten = "127.0.0.1:7201"\n[rpc]\nlisten = "127.0.0.1:7101"\n'
    config.write_text(f'data_dir = "{data_dir}"\n{listens}')
    assert main(["config", "check", str(config)]) == 2


def test_the_home_directory_in_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert parse_store("local:~/store").bucket == str(tmp_path / "store")
    folder = tmp_path / "etc"
    folder.mkdir()
    example = subprocess.check_output(program("config", "example"), text=True)
    (folder / "node.toml").write_text(example.replace("/var/lib/nokv/data", "~/data"))
    assert load(folder / "node.toml").data_dir == str(tmp_path / "data")
    # A node that an earlier version initialised in a directory named `~` still opens.
    (folder / "~" / "data").mkdir(parents=True)
    (folder / "~" / "data" / "node.json").touch()
    assert load(folder / "node.toml").data_dir == str(folder / "~" / "data")


def test_a_user_without_a_home_directory(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def home() -> Path:
        raise RuntimeError

    for variable in ("XDG_DATA_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(Path, "home", home)
    for command in (["up"], ["down"], ["mcp", "token", "list"]):
        assert main(command) == 2
        assert "HOME" in capsys.readouterr().err
    assert main(["ls", "/"]) == 2  # no cluster is named
    assert main(["--cluster", "127.0.0.1:1", "--timeout", "0.1", "ls", "/"]) == 1
