"""A node's configuration: sources, precedence, and what is refused with which words."""

from __future__ import annotations

import os
import re
from importlib.resources import files
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.cli.main import main
from nokv.errors import ConfigError
from nokv.server import config as config_module
from nokv.server.config import NodeConfig, load, reserve_warning

GOOD = """
data_dir = "n1"
[peer]
listen = "127.0.0.1:7201"
[rpc]
listen = "127.0.0.1:7101"
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    file = tmp_path / "node.toml"
    file.write_text(GOOD)
    return file


def test_the_data_directory_is_relative_to_the_file(path: Path) -> None:
    assert load(path, environ={}).data_dir == str(path.parent / "n1")


def test_the_environment_wins_over_the_file_and_a_flag_over_both(path: Path) -> None:
    environ = {"NOKV_NODE_RPC_LISTEN": "127.0.0.1:1", "NOKV_NODE_WORKER_ENABLED": "false"}
    loaded = load(path, environ=environ)
    assert (loaded.rpc.listen, loaded.worker.enabled) == ("127.0.0.1:1", False)
    loaded = load(path, {"rpc.listen": "127.0.0.1:2"}, environ)
    assert loaded.rpc.listen == "127.0.0.1:2"


def test_what_belongs_to_clients_and_the_demo_is_ignored(path: Path) -> None:
    environ = {"NOKV_CLUSTER": "x", "NOKV_DEMO_STORE": "s3", "HOME": "/"}
    assert load(path, environ=environ) == load(path, environ={})


def test_load_reads_the_process_environment(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOKV_NODE_TIMING_STOP_MS", "77")
    assert load(path).timing.stop_ms == 77


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("data_dir = 1", "data_dir: Expected str, got int (a string)"),
        ('data_dirr = "x"', "data_dirr: no such setting (did you mean data_dir?)"),
        ("rpc = 3", "rpc: Expected object, got int"),
        ("[rpc]\nlisten = true", "rpc.listen: Expected str, got bool"),
        ("[rpc]\nlisteen = 'x'", "rpc.listeen: no such setting (did you mean listen?)"),
        ("[rpc]\nlisten = '127.0.0.1:1'\nrequests_max = 0", "an integer of 1 to 1048576"),
        ("[rpc]\nlisten = '127.0.0.1:1'\nrequests_max = '9'", "rpc.requests_max: Expected int"),
        ("[logging]\nlevel = 'loud'", "one of debug, info, warning, error"),
        ("[members.1]\npeer = '127.0.0.1:1'", "rpc: missing"),
        ("[members.x]\npeer = '127.0.0.1:1'\nrpc = '127.0.0.1:2'", "not the number of a node"),
        ("a =", "not TOML"),
        ("[peer]\nlisten = '10.0.0.1:7'", "not a loopback address"),
        ("[peer]\nlisten = 'here'", "not an address"),
        ("[http]\nlisten = '0.0.0.0:80'", "not a loopback address"),
        (
            "[peer]\nlisten = '127.0.0.1:7'\n[rpc]\nlisten = '127.0.0.1:7'",
            "rpc.listen: port 7 is peer.listen's",
        ),
        (
            "[rpc]\nlisten = '127.0.0.1:7'\n[http]\nlisten = 'localhost:7'",
            "http.listen: port 7 is rpc.listen's",
        ),
        ("[timing]\nheartbeat_ms = 500", "3 * heartbeat_ms < election_min_ms"),
        ("[timing]\nheartbeat_ms = 200", "3 * heartbeat_ms < election_min_ms"),
    ],
)
def test_a_wrong_file_says_what_is_wrong_and_where(tmp_path: Path, text: str, said: str) -> None:
    file = tmp_path / "node.toml"
    sections = {line for line in text.splitlines() if line.startswith("[")}
    rest = [] if "data_dir" in text else ['data_dir = "x"']
    tail = [
        f"{name}\nlisten = '127.0.0.1:{port}'"
        for name, port in (("[peer]", 1), ("[rpc]", 2))
        if name not in sections
    ]
    if text == "rpc = 3":
        tail = ["[peer]\nlisten = '127.0.0.1:1'"]
    file.write_text("\n".join([*rest, text, *tail]))
    with pytest.raises(ConfigError) as caught:
        load(file, environ={})
    assert said in str(caught.value)
    assert "node.toml" in str(caught.value)


def test_values_with_units(path: Path) -> None:
    """In the file, in the environment and in flags."""
    path.write_text(f"""{GOOD}deadline_ms = "30s"
request_bytes_max = "1GiB"
[logging]
level = "INFO"
format = "LogFmt"
""")
    environ = {
        "NOKV_NODE_RPC_HELLO_MS": "5_000",
        "NOKV_NODE_RPC_REQUESTS_MAX": " 77\r",
        "NOKV_NODE_LOGGING_LEVEL": "'WARN'",
        "NOKV_NODE_DISK_RESERVE_BYTES": '"2GiB"',
    }
    loaded = load(path, {"worker.grace_ms": "1h"}, environ)
    assert (loaded.rpc.deadline_ms, loaded.rpc.request_bytes_max) == (30_000, 1 << 30)
    assert (loaded.rpc.hello_ms, loaded.rpc.requests_max) == (5000, 77)
    assert (loaded.logging.level, loaded.logging.format) == ("warning", "logfmt")
    assert (loaded.disk.reserve_bytes, loaded.worker.grace_ms) == (2 << 30, 3_600_000)
    with pytest.raises(ConfigError, match=r'hello_ms.*or "30s"'):
        load(path, {"rpc.hello_ms": "5 moments"}, environ)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_files_of_other_editors(path: Path, encoding: str, newline: str) -> None:
    before = load(path, environ={})
    path.write_bytes(GOOD.replace("\n", newline).encode(encoding))
    assert load(path, environ={}) == before


@pytest.mark.parametrize(
    ("wrong", "hint"),
    [
        ("data_dir = \u201cn1\u201d", "left double quotation mark (U+201C)"),
        ("data_dir\xa0= 'n1'", "no-break space (U+00A0)"),
        ("```toml", "remove the lines"),
        ("data_dir: n1", "write NAME = VALUE"),
        ("data_dir = n1", "put text in quotes"),
        ("[worker]\nenabled = True", "write true or false"),
    ],
)
def test_frequent_mistakes_are_named(path: Path, wrong: str, hint: str) -> None:
    path.write_text(f"# \u201ccomment\u201d\n{wrong}\n", encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        load(path, environ={})
    assert hint in refused.value.hint


def test_home_in_paths(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    for text in ("~/n", "$HOME/n", "${HOME}/n"):
        path.write_text(GOOD.replace("n1", text))
        assert load(path, environ={}).data_dir == "/home/me/n"
    path.write_text(GOOD.replace("n1", "$NO_SUCH/n"))
    with pytest.raises(ConfigError, match=r"\$NO_SUCH is not set"):
        load(path, environ={})


def test_unknown_environment_and_flags_are_refused(path: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"NOKV_NODE_RPC_LISTN sets nothing.*NOKV_NODE_RPC_LISTEN"
    ):
        load(path, environ={"NOKV_NODE_RPC_LISTN": "x"})
    with pytest.raises(ConfigError, match=r"rpc\.listn.*did you mean rpc\.listen"):
        load(path, {"rpc.listn": "x"}, {})
    with pytest.raises(ConfigError, match="environment variable NOKV_NODE_RPC_REQUESTS_MAX"):
        load(path, environ={"NOKV_NODE_RPC_REQUESTS_MAX": "many"})


@pytest.mark.parametrize("service", ["NOKV_NODE", "NOKV_NODE_1", "NOKV_NODE_RPC"])
def test_variables_of_a_service_are_ignored(path: Path, service: str) -> None:
    endings = {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT": "7101",
        "SERVICE_PORT_HTTP_METRICS": "7301",
        "PORT": "tcp://10.0.0.1:7101",
        "PORT_7101_TCP": "tcp://10.0.0.1:7101",
        "PORT_7101_TCP_ADDR": "10.0.0.1",
        "PORT_53_UDP_PROTO": "udp",
        "PORT_7101_TCP_PORT_START": "7101",
        "NAME": "/client/nokv-node",
        "ENV_NOKV_NODE_DATA_DIR": "/data",
    }
    environ = {f"{service}_{ending}": text for ending, text in endings.items()}
    assert load(path, environ=environ) == load(path, environ={})


@pytest.mark.parametrize("ending", ["PORT", "RPC_PORT", "NAME", "PORT_MAX", "SERVICE"])
def test_a_guessed_setting_is_no_variable_of_a_service(path: Path, ending: str) -> None:
    with pytest.raises(ConfigError, match=f"NOKV_NODE_{ending}"):
        load(path, environ={f"NOKV_NODE_{ending}": "7101"})


def test_a_missing_file_and_missing_settings(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file"):
        load(tmp_path / "none.toml", environ={})
    (tmp_path / "node.toml").write_text("")
    with pytest.raises(ConfigError, match="data_dir: missing"):
        load(tmp_path / "node.toml", environ={})


@pytest.mark.skipif(os.geteuid() != 0, reason="it needs root to become another user")
def test_a_file_of_another_user_names_the_reader(path: Path) -> None:
    path.chmod(0o600)
    os.seteuid(1234)
    try:
        with pytest.raises(ConfigError) as refused:
            load(path, environ={})
    finally:
        os.seteuid(0)
    assert "1234" in refused.value.hint


@pytest.mark.long
@given(text=st.text(max_size=40), key=st.sampled_from(sorted(config_module._LEAVES)))
def test_any_text_for_any_setting_is_taken_or_refused(text: str, key: str) -> None:
    table = {"data_dir": "x", "peer": {"listen": "127.0.0.1:1"}, "rpc": {"listen": "127.0.0.1:2"}}
    sources: dict[str, str] = {}
    said = key
    try:
        config_module._set(table, sources, key, text, "flag")
    except ConfigError as error:
        said = str(error)
    assert key in said


@given(data=st.binary(max_size=200))
def test_any_bytes_as_a_file_are_refused(
    tmp_path_factory: pytest.TempPathFactory, data: bytes
) -> None:
    file = tmp_path_factory.getbasetemp() / "any.toml"
    file.write_bytes(data)
    with pytest.raises(ConfigError):
        load(file, environ={})


def test_a_reserve_that_protects_nothing_is_warned_of(path: Path) -> None:
    assert reserve_warning(load(path)) == ""
    small = reserve_warning(load(path, {"disk.reserve_bytes": "1"}))
    assert "disk.reserve_bytes = 1" in small
    assert str(2 * load(path).log.segment_bytes) in small
    mib = 1 << 20
    overrides = {"log.segment_bytes": str(8 * mib), "disk.reserve_bytes": str(16 * mib)}
    assert reserve_warning(load(path, overrides)) == ""
    assert reserve_warning(load(path, overrides | {"disk.reserve_bytes": str(16 * mib - 1)}))


def test_missing_certificates_are_found(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "check", str(path)]) == 0
    path.write_text(f'{GOOD}[tls]\nca = "ca.crt"\ncert = "n.crt"\nkey = "n.key"\n')
    assert main(["config", "check", str(path)]) == 2
    assert f"{path.parent}/ca.crt: No such file" in capsys.readouterr().err


def test_the_example_has_every_setting() -> None:
    text = (files("nokv.server") / "node.toml").read_text()
    for section in msgspec.structs.fields(NodeConfig):
        if isinstance(section.type, type) and issubclass(section.type, msgspec.Struct):
            shown = re.split(r"(?m)^(?:# )?\[", text.partition(f"[{section.name}]\n")[2])[0]
            names = {one.name for one in msgspec.structs.fields(section.type)}
            assert names <= set(re.findall(r"(\w+) = ", shown)), section.name


def test_a_public_http_address_leads_to_its_setting(path: Path) -> None:
    with pytest.raises(ConfigError, match=r"http\.public"):
        load(path, {"http.listen": "0.0.0.0:7301"})
