"""The manual lists all environment variables and all extras."""

import re
import tomllib

import pytest
from tests.unit.frame.source import PACKAGES, ROOT

NAME = r"""["']([A-Z_][A-Z0-9_]*[A-Z0-9])["']"""
READS = (
    r"""["']((?:NOKV|AWS|AZURE|XDG)_\w*[A-Z0-9])["']""",
    rf"(?:environ\.(?:get|pop|setdefault)|getenv|_variable)\(\s*{NAME}",
    rf"environ\[{NAME}\](?! = )",
    rf"{NAME} (?:not )?in (?:os\.)?environ",
    rf"_ENV(?:: Final)? = {NAME}",
)


def variables(code):
    found = {name for pattern in READS for name in re.findall(pattern, code)}
    for constant in re.findall(r"(?:environ\.\w+\(|environ\[|getenv\()([A-Z_]+)", code):
        found.update(re.findall(rf"\b{constant}(?:: Final)? = {NAME}", code))
    return found


def listed(page):
    return set(re.findall(r"`(\w+)`", (ROOT / "docs" / page).read_text()))


def test_every_variable_is_listed():
    folders = [one for name, one in PACKAGES.items() if name != "nokv_campaign"]
    texts = (file.read_text() for one in folders for file in one.rglob("*.py"))
    marks = ("env", "_ENV", "NOKV_", "AWS_", "AZURE_", "XDG_")
    read = {name for text in texts if any(one in text for one in marks) for name in variables(text)}
    assert {"NOKV_CLUSTER", "SHELL"} <= read
    assert not read - listed("reference/environment.md")


@pytest.mark.parametrize(
    "code",
    [
        'os.environ.get("NEW", "")',
        'os.getenv("NEW")',
        'environ["NEW"] == "1"',
        '"NEW" in os.environ',
        'NEW_ENV: Final = "NEW"',
        'OTHER = "NEW"; os.environ.get(OTHER)',
    ],
)
def test_each_kind_of_read_is_found(code):
    assert variables(code) == {"NEW"}


def test_every_extra_is_listed():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert set(project["optional-dependencies"]) <= listed("guides/installation.md")
