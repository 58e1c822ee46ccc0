"""The commands that the documents show exist, with their options."""

from __future__ import annotations

import argparse
import functools
import re
import shlex
from collections.abc import Iterator

import pytest
import yaml
from docs import generate, prepare_site
from tests.manual.transcripts import steps
from tests.targets import TARGETS
from tests.unit.frame import source

from nokv.cli import main

PAGES = [str(name) for name in source.files() if name.suffix == ".md"]


def read(name: str) -> str:
    return (source.ROOT / name).read_text(encoding="utf-8")


def spans(text: str) -> Iterator[str]:
    """What a page shows as code: commands, indented lines and spans in its sentences."""
    yield from (re.sub(r"\\\n *|\$\(.*?\)|'.*?'", "", command) for command, _ in steps(text))
    plain = re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
    yield from re.findall(r"^    (.*)$", re.sub(r"\\\n *", "", plain), re.MULTILINE)
    yield from (" ".join(span.split()) for span in re.findall(r"`([^`]+)`", plain))


def commands(text: str) -> Iterator[list[str]]:
    """The words of each `nokv` command that a page shows, without the program's name."""
    for line in spans(text):
        for command in re.split(r" && |; ", re.split(r" # | {2,}", line)[0]):
            if re.match("nokv [a-z-]", command):
                words = [word.strip("[]") for word in shlex.split(command)[1:]]
                while words[0] in ("--cluster", "--timeout"):
                    words = words[2:]
                yield words[: words.index("--")] if "--" in words else words


def actions(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            return dict(action.choices)
    return {}


@functools.cache
def parser_of(command: str) -> argparse.ArgumentParser:
    known = actions(main.parser_of(command))
    assert command in known, f"nokv has no {command!r}"
    return known[command]


def parsers_of(words: list[str]) -> list[argparse.ArgumentParser]:
    """The parsers of a command line: `member list | add` has two."""
    command, *rest = words
    parser = parser_of(command)
    below = actions(parser)
    acts_itself = parser.get_default("run") is not None
    if not rest or not below or (acts_itself and rest[0] not in below):
        return [parser]
    found = []
    while rest:
        assert rest[0] in below, f"nokv {command} has no {rest[0]!r}"
        action = below[rest[0]]
        found.append(actions(action).get("".join(rest[1:2]), action))
        rest = rest[rest.index("|") + 1 :] if "|" in rest else []
    return found


@pytest.mark.parametrize("page", PAGES)
def test_every_command_and_option_exists(page: str) -> None:
    for words in commands(read(page)):
        if words[0].startswith("-"):
            continue
        known = {name for one in parsers_of(words) for name in one._option_string_actions}
        options = {word.partition("=")[0] for word in words if word.startswith("--")}
        assert options <= known, f"{page}: nokv {shlex.join(words)}"


def test_commands_are_found() -> None:
    assert sum(len(list(commands(read(page)))) for page in PAGES) > 20


def test_every_make_target_exists() -> None:
    targets = set(re.findall(r"^([a-z-]+):", read("Makefile"), re.MULTILINE))
    for page in PAGES:
        named = {one for line in spans(read(page)) for one in re.findall(r"\bmake ([a-z-]+)", line)}
        assert named <= targets, page


def test_the_workflow_runs_every_target_of_tests() -> None:
    jobs = yaml.safe_load(read(".github/workflows/tests.yml"))["jobs"]
    nightly = jobs["nightly"]["strategy"]["matrix"]["target"]
    every = {*TARGETS, "test-readers", "test-pythons", "soak"}
    in_ci = re.findall(r"^make (test\S*)", read(".ci/run"), re.MULTILINE)
    assert {*in_ci, *nightly} == every - {"test-kubernetes"}  # needs a cluster
    selected = set(re.findall(r"--target ([a-z-]+)", read("Makefile")))
    assert selected | {"bugs"} == set(TARGETS)  # tests/bugs.py selects its own


def headings(text: str) -> set[str]:
    """The anchors of a page."""
    found = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", one).lower().replace(" ", "-") for one in found}


@pytest.mark.parametrize("page", PAGES)
def test_every_link_leads_to_a_page_and_heading(page: str) -> None:
    for link, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]*))?\)", read(page)):
        target = (source.ROOT / page).parent / link if link else source.ROOT / page
        assert target.exists(), f"{page} links to {link}"
        assert not anchor or anchor in headings(target.read_text()), f"{page}: {link}#{anchor}"


def test_the_index_lists_every_page() -> None:
    listed = str(prepare_site.navigation(read(prepare_site.INDEX)))
    assert not [page for page in PAGES if page.startswith("docs/") and repr(page) not in listed]


def test_every_page_that_the_code_names_exists() -> None:
    code = "".join(read(str(name)) for name in source.files() if name.suffix == ".py")
    assert set(re.findall(r"\bdocs/[\w/-]+\.md", code)) <= set(PAGES)


def test_generated_parts_are_current() -> None:
    old = [page.name for page, text in generate.pages() if text != page.read_text(encoding="utf-8")]
    assert not old, "run make docs"
