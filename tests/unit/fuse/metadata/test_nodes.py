"""The kernel's ids and names of inodes, and the groups of its callers."""

from __future__ import annotations

import os

from nokv.client.inner import st_ino
from nokv.types.limits import GROUPS_MAX
from nokv.types.values import Attr, Caller
from nokv_fuse.kernel.callers import KEEP_NS, NOBODY, Callers, groups, squashed
from nokv_fuse.metadata.nodes import Node, Nodes
from nokv_fuse.values import ROOT_NODE, Who


def inode(number: int, *, directory: bool = False, view: int = 0) -> Attr:
    mode = 0o040755 if directory else 0o100644
    return Attr(view, number, mode, 0, 0, 1, 0, 0, 0, 0, 1, 0)


def paths(nodes: Nodes, node: Node, since_ns: int) -> list[tuple[bytes, ...]]:
    found = nodes.paths(node, since_ns)
    assert {(at.view, at.inode, at.follow) for at in found} <= {(0, 1, False)}
    return [at.path for at in found]


def test_a_directory_has_one_path() -> None:
    nodes = Nodes()
    one = nodes.give(inode(2, directory=True), ROOT_NODE, b"one", 1)
    two = nodes.give(inode(3, directory=True), ROOT_NODE, b"two", 1)
    moved = nodes.give(inode(4, directory=True), one.id, b"d", 2)
    file = nodes.give(inode(5), moved.id, b"f", 2)
    assert paths(nodes, file, 0) == [(b"one", b"d", b"f")]
    assert nodes.give(inode(4, directory=True), two.id, b"e", 3) is moved
    assert paths(nodes, file, 0) == [(b"two", b"e", b"f")]
    assert nodes.directories(file) == [moved, two, nodes.get(ROOT_NODE)]


def test_a_file_keeps_its_fresh_names() -> None:
    nodes = Nodes()
    file = nodes.give(inode(2), ROOT_NODE, b"a", 1)
    nodes.give(inode(2), ROOT_NODE, b"b", 5)
    assert paths(nodes, file, 0) == [(b"a",), (b"b",)]
    assert paths(nodes, file, 5) == [(b"b",)]
    other = nodes.give(inode(3), ROOT_NODE, b"a", 6)
    assert paths(nodes, file, 0) == [(b"b",)]
    nodes.move((ROOT_NODE, b"a"), (ROOT_NODE, b"b"), exchange=True, now_ns=7)
    assert nodes.named(ROOT_NODE, b"a") is file
    assert nodes.named(ROOT_NODE, b"b") is other
    nodes.move((ROOT_NODE, b"a"), (ROOT_NODE, b"b"), exchange=False, now_ns=8)
    assert nodes.named(ROOT_NODE, b"a") is None
    assert paths(nodes, other, 0) == []


def test_forgotten_inodes_leave_nothing() -> None:
    nodes = Nodes()
    for _ in range(3):
        file = nodes.give(inode(2), ROOT_NODE, b"a", 1)
    nodes.forget(file.id, 2)
    assert nodes.get(file.id) is file
    nodes.forget(file.id, 1)
    nodes.forget(file.id, 1)
    nodes.forget(ROOT_NODE, 1)
    assert len(nodes) == 1
    assert nodes.named(ROOT_NODE, b"a") is None
    assert nodes.give(inode(2), ROOT_NODE, b"a", 1).id != file.id


def test_squashed_callers_are_nobody() -> None:
    root, user = Who(0, 0, os.getpid()), Who(1000, 1000, os.getpid())
    callers = Callers(lambda: 0, groups)
    for who, squash, uid in (
        (root, "", 0),
        (user, "root", 1000),
        (root, "root", NOBODY),
        (user, "all", NOBODY),
    ):
        caller = callers.get(squashed(who, squash))
        assert (caller.uid, caller.gid) == (uid, uid)
        assert uid != NOBODY or caller.groups == ()


def test_inode_numbers_differ_between_views() -> None:
    assert st_ino(0, 7) == 7
    found = {st_ino(view, number) for view in range(3) for number in range(1, 100)}
    assert len(found) == 3 * 99
    assert max(found) < 2**63


def test_groups_are_remembered_for_a_second() -> None:
    now_ns, asked = 0, 0

    def read(who: Who) -> tuple[int, ...]:
        nonlocal asked
        asked += 1
        return (5, who.uid)

    callers = Callers(lambda: now_ns, read)
    who = Who(1000, 100, 7)
    assert callers.get(who) == callers.get(who) == Caller(1000, 100, (5, 1000))
    assert asked == 1
    now_ns = KEEP_NS
    callers.get(who)
    assert asked == 2
    assert callers.get(Who(0, 0, 7)) == Caller()
    assert asked == 2


def test_relevant_groups_come_first_if_there_are_too_many() -> None:
    callers = Callers(lambda: 0, lambda _: tuple(range(100, 300)))
    found = callers.get(Who(1000, 100, 7), (250, 7)).groups
    assert len(found) == GROUPS_MAX
    assert found[:2] == (250, 100)


def test_the_groups_of_a_process() -> None:
    assert set(groups(Who(os.getuid(), os.getgid(), os.getpid()))) == set(os.getgroups())
    assert groups(Who(1234567, 1, 0)) == ()
    assert groups(Who(0, 0, 2**22 + 1)) == ()
