"""The metadata cache alone: what it answers, for how long, and what makes it forget."""

from __future__ import annotations

import ast

import pytest
from msgspec.structs import replace
from tests.unit.frame import source
from tests.unit.frame.test_pure import impurities

from nokv.types.values import Attr
from nokv_fuse.metadata import cache as module
from nokv_fuse.metadata.cache import Cache, Found
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import Who

S = 10**9
ATTR = Attr(0, 5, 0o40755, 0, 0, 2, 0, 0, 0, 0, 7, 0)


def test_attributes_are_valid_from_the_sending_of_their_request() -> None:
    cache, node = Cache(1.0), Node(2, 0, 5)
    cache.keep(cache.ask(node, 10 * S), ATTR)
    assert cache.attributes(node, 10 * S + S // 4) == (ATTR, 0.75)
    assert cache.attributes(node, 11 * S) is None


def test_a_reply_that_a_command_crossed_is_not_kept() -> None:
    cache, node = Cache(1.0), Node(2, 0, 5)
    asked = cache.ask(node, 0)
    with cache.changing(node):
        cache.keep(asked, ATTR)
        assert cache.attributes(node, 0) is None
    cache.keep(asked, ATTR)
    assert cache.attributes(node, 0) is None
    cache.keep(asked, ATTR, is_result=True)
    assert cache.attributes(node, 0) == (ATTR, 1.0)


@pytest.mark.parametrize("commands", [1, 2])
def test_a_directory_is_known_after_exactly_one_change_of_its_names(commands: int) -> None:
    cache, node = Cache(1.0), Node(2, 0, 5, is_directory=True)
    cache.made(node, ATTR, 0)
    asked = cache.ask(node, S // 2)
    for _ in range(commands):
        with cache.changing(node):
            pass
    cache.names_changed(asked, 99, 1)
    changed = replace(ATTR, nlink=3, mtime_ns=99, ctime_ns=99)
    assert cache.attributes(node, S // 2) == ((changed, 0.5) if commands == 1 else None)


def test_a_found_file_serves_one_open_of_its_caller_while_it_is_the_newest() -> None:
    cache, node, who = Cache(1.0), Node(2, 0, 5), Who(1, 1, 9)
    cache.keep_found(who, Found(ATTR))
    assert cache.take_found(Who(2, 1, 9), node) is None
    assert cache.take_found(who, Node(3, 0, 6)) is None
    assert cache.take_found(who, Node(2, 0, 5, version=ATTR.version + 1)) is None
    assert cache.take_found(who, node) == Found(ATTR)
    assert cache.take_found(who, node) is None


def test_new_directories_are_bounded_in_time_and_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "NAMES_MAX", 2)
    known, off, node = Cache(1.0, 60.0), Cache(1.0), Node(5, 0, 5)
    for one in (known, off):
        one.was_empty(node, 100 * S)
        one.making(node, b"a")
    assert [known.absent_s(node, b"x", s * S) for s in (100, 150, 161)] == [60.0, 10.0, 0.0]
    assert not off.absent_s(node, b"x", 99 * S)
    known.making(node, b"b")
    assert not known.absent_s(node, b"x", 100 * S)


@pytest.mark.parametrize(
    "name", ["metadata.cache", "metadata.nodes", "files.handles", "files.contents"]
)
def test_the_step_functions_are_pure(name: str) -> None:
    assert not list(impurities(source.tree(source.modules()[f"nokv_fuse.{name}"])))


def test_only_the_cache_writes_its_fields_of_a_node() -> None:
    fields = Node.__struct_fields__[Node.__struct_fields__.index("changes") :]
    writers = {
        name
        for name, path in source.modules().items()
        if name.startswith("nokv_fuse.") and name != "nokv_fuse.handover.sessions"  # has no nodes
        for one in ast.walk(source.tree(path))
        if isinstance(one, ast.Attribute) and isinstance(one.ctx, ast.Store) and one.attr in fields
        if not ast.unparse(one.value).endswith(("self", "contents", "upload"))
    }
    assert writers == {"nokv_fuse.metadata.cache"}
