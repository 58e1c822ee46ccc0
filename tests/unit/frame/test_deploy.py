"""The program accepts the files that operators copy from `deploy/`."""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest
import yaml
from tests.unit.frame import source

from nokv._guard import EXIT_REFUSED
from nokv.server import config

DEPLOY = source.ROOT / "deploy"


UNITS = ("nokv.service", "nokv-mount@.service")


def unit(name: str = UNITS[0]) -> dict[str, str]:
    lines = (DEPLOY / name).read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if re.match(r"[A-Z][A-Za-z]+=", line))


def test_one_service_builds_the_image_and_none_pulls_it() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values()
    ours = [service for service in services if service["image"] == "nokv"]
    (builder,) = [service for service in ours if "build" in service]
    assert "profiles" not in builder
    assert {service["pull_policy"] for service in ours} == {"never"}


def test_the_example_configuration_is_accepted() -> None:
    loaded = config.load(DEPLOY / "node.toml", environ={})
    assert loaded.data_dir.startswith("/var/lib/" + unit()["StateDirectory"])


def test_the_example_with_every_setting_switched_on_is_accepted(tmp_path: Path) -> None:
    """A commented line is a setting that exists, with its default."""
    text = (DEPLOY / "node.toml").read_text()
    whole = tmp_path / "node.toml"
    whole.write_text(re.sub(r"^# (\[[\w.]+\]|\w+ = .*)$", r"\1", text, flags=re.MULTILINE))
    for name in ("ca.crt", "node.crt", "node.key"):
        (tmp_path / name).touch()
    plain = config.load(DEPLOY / "node.toml", environ={})
    loaded = config.load(whole, environ={})
    assert msgspec.structs.replace(loaded, tls=plain.tls, members={}) == plain


@pytest.mark.parametrize("name", UNITS)
def test_units_do_not_repeat_a_refused_start(name: str) -> None:
    assert unit(name)["RestartPreventExitStatus"] == str(EXIT_REFUSED)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
@pytest.mark.parametrize("name", UNITS)
def test_systemd_accepts_the_units(name: str, tmp_path: Path) -> None:
    file = tmp_path / name.replace("@", "@mnt-ai")
    file.write_text((DEPLOY / name).read_text())
    done = subprocess.run(
        ["systemd-analyze", "verify", file], capture_output=True, text=True, check=True
    )
    assert "Unknown key" not in done.stderr


@pytest.mark.parametrize("script", ["deploy/system-packages.sh", "deploy/clean-room.sh", ".ci/run"])
def test_scripts_parse(script: str) -> None:
    shell = "bash" if script == ".ci/run" else "sh"
    subprocess.run([shell, "-n", source.ROOT / script], check=True)


def test_the_systems_python_is_found() -> None:
    done = subprocess.run(
        ["sh", DEPLOY / "system-packages.sh"], capture_output=True, text=True, check=True
    )
    found = done.stdout.strip()
    subprocess.run(
        [found, "-c", "import sys, venv; assert sys.version_info >= (3, 14)"], check=True
    )


def test_messages_name_no_file_that_is_not_installed() -> None:
    """Only docstrings may name the manual: the wheel does not contain it."""
    for name in source.modules().values():
        if "docs/" not in (source.ROOT / name).read_text(encoding="utf-8"):
            continue
        tree = source.tree(name)
        documents = {id(one.value) for one in ast.walk(tree) if isinstance(one, ast.Expr)}
        for one in ast.walk(tree):
            if isinstance(one, ast.Constant) and isinstance(one.value, str):
                assert id(one) in documents or "docs/" not in one.value, f"{name}:{one.lineno}"
    assert "/doc" not in (DEPLOY / "nokv.service").read_text()
