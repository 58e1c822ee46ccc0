"""The tables of an index, and every change to them. Use it from one thread at a time.

A *tree* is the present or a snapshot. It has *nodes* (inodes) and *names* that lead to them.
`nodes.todo` marks directories that have to be listed, `names.file` files whose fields are missing.
Events set and remove names, and nothing else follows from them. So they may be replayed over a
newer state, and any transaction may be the last one before a crash.
"""

from __future__ import annotations

import json
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from nokv.agent.index.field_sets import Sets
from nokv.agent.index.fields.formats import MLFLOW, STEP, Rules, format_of
from nokv.agent.index.fields.values import Extracted
from nokv.agent.index.schema import ROWS, connect, insert
from nokv.errors import ResultTooLarge
from nokv.types.events import EventKind
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.reads import DirEntry, DirPage, Event, EventsReply, SeenInode
from nokv.types.values import FileType

IDLE_VERSIONS: Final = 10_000
"""The cursor is stored at least once in so many versions."""

NAMES_MAX: Final = 5_000_000
TREES_MAX: Final = 5
"""The present and the snapshots that were asked for last."""

PRUNE_SETS: Final = 50_000
"""Unused fields are deleted after this many new sets of them."""

DIRECTORY: Final = FileType.DIRECTORY.value
REGULAR: Final = FileType.REGULAR.value
SYMLINK: Final = FileType.SYMLINK.value
R, X = 4, 1

NOTHING: Final[Mapping[Any, Any]] = MappingProxyType({})

Place = tuple[int, int]
"""(view, inode)."""

Seen = SeenInode | DirEntry


class Wanted(NamedTuple):
    """A file whose fields are missing."""

    view: int
    inode: int
    generation: int
    size: int
    kind: str
    state: bytes
    """Of a series that grew: where to go on."""


class Missing(NamedTuple):
    """The reads that are needed before the names in `rows` have their fields."""

    own: list[tuple[int, int, int]]
    """(node, view, inode) whose fields set by hand are unknown."""
    files: list[tuple[Wanted, list[int]]]
    """Each file, and the names that show it."""
    n_names: int


class Read(NamedTuple):
    """A file that was read."""

    wanted: Wanted
    names: list[int]
    generation: int
    """The one that was read; 0: the file is gone or closed."""
    extracted: Extracted | None


class Progress(NamedTuple):
    """How much an index has, and what is left to read."""

    names: int
    directories_left: int
    files_left: int


def read_progress(path: Path) -> Progress:
    """Return how far an index is, also while another process works on it."""
    counts = (
        "SELECT (SELECT count(*) FROM names), (SELECT count(*) FROM nodes WHERE todo),"
        " (SELECT count(*) FROM names WHERE file IS NULL)"
    )
    try:
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
            return Progress(*db.execute(counts).fetchone())
    except sqlite3.DatabaseError:
        return Progress(0, 0, 0)  # not even its tables are there


class Store:
    """One database file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.rules: Rules = ()
        self._loose: list[int] = []
        """Nodes that may have lost their last name."""
        self._directories: dict[Place, int] = {}
        """Listed directories, until one of them is removed."""
        self._last_node = 0
        self.db = connect(path)
        self._sets = Sets(self.db)

    def use_rules(self, rules: Rules) -> None:
        """Set the rules, and mark the files whose format changes."""
        self.rules = rules
        if self.db.execute("SELECT pattern, format FROM rules").fetchall() == list(rules):
            return
        self.db.create_function("format_of", 1, lambda name: format_of(name, rules))
        changed = "UPDATE names SET kind=format_of(name), file=NULL WHERE kind<>format_of(name)"
        with self._write():
            self.db.execute("DELETE FROM rules")
            self.db.executemany("INSERT INTO rules VALUES(?, ?)", self.rules)
            self.db.execute(changed)
            metrics = self.db.execute("SELECT node FROM names WHERE kind=?", (MLFLOW,)).fetchall()
            for (node,) in metrics:
                self._pass_format_down(node)

    def _format(self, directory: int) -> str:
        row = self.db.execute("SELECT kind FROM names WHERE node=?", (directory,)).fetchone()
        return row[0] if row else ""

    def _pass_format_down(self, top: int) -> None:
        """Correct the formats below a node that has a new name: those of MLflow depend on it."""
        waiting, seen = [top], set()
        while waiting:
            if (parent := waiting.pop()) in seen:
                continue  # listings of different times can form a circle
            seen.add(parent)
            above = self._format(parent)
            below = "SELECT id, name, node, kind FROM names WHERE parent=?"
            for number, name, node, old in self.db.execute(below, (parent,)).fetchall():
                if (kind := format_of(name, self.rules, above)) != old:
                    self.db.execute("UPDATE names SET kind=?, file=NULL WHERE id=?", (kind, number))
                    waiting.append(node)

    def _forget(self) -> None:
        """Forget what a transaction found that was rolled back."""
        self._loose.clear()
        self._directories.clear()
        self._sets.forget()

    @contextmanager
    def reading(self, tree: int) -> Iterator[int]:
        """Show one state in the block, which gets the root node of a tree."""
        self.db.execute("BEGIN")
        try:
            yield self.db.execute("SELECT node FROM trees WHERE id=?", (tree,)).fetchone()[0]
        finally:
            self.db.execute("ROLLBACK")

    def close(self) -> None:
        """Close the database."""
        self.db.close()

    @contextmanager
    def _write(self) -> Iterator[None]:
        self.db.execute("BEGIN IMMEDIATE")
        try:
            yield
            self._sweep()
        except BaseException:
            if self.db.in_transaction:
                self.db.execute("ROLLBACK")
            self._forget()
            raise
        self.db.execute("COMMIT")

    # ------------------------------------------------------------ trees

    def tree(self, at_version: int) -> tuple[int, int] | None:
        """Return the number and the cursor of the tree of a version, or None.

        0 is the present. The tree of a placed directory has its number, below 0.
        """
        self._directories.clear()  # other processes may have changed them
        found = "SELECT id, cursor FROM trees WHERE at_version=?"
        row: tuple[int, int] | None = self.db.execute(found, (at_version,)).fetchone()
        return row

    def add_tree(self, at_version: int, cursor: int) -> tuple[int, int]:
        """Add a tree without names, and return its number and cursor."""
        with self._write():
            old = "SELECT id FROM trees WHERE at_version>0 ORDER BY used DESC LIMIT -1 OFFSET ?"
            for (tree,) in self.db.execute(old, (TREES_MAX - 2,)).fetchall():
                self._drop_tree(tree)
            tree = self.db.execute(
                "INSERT INTO trees(at_version, node, cursor, ahead, used, tidied)"
                " VALUES(?, 0, ?, 0, ?, 0)",
                (at_version, cursor, time.time()),
            ).lastrowid
        assert tree is not None
        return tree, cursor

    def _drop_tree(self, tree: int) -> None:
        db = self.db
        db.execute("DELETE FROM names WHERE node IN (SELECT id FROM nodes WHERE tree=?)", (tree,))
        db.execute("DELETE FROM nodes WHERE tree=?", (tree,))
        db.execute("DELETE FROM trees WHERE id=?", (tree,))
        self._directories.clear()

    def set_root(self, tree: int, root: SeenInode) -> None:
        """Note which directory the root's path shows now. Another one is listed anew."""
        with self._write():
            self._set_root(tree, root)

    def _set_root(self, tree: int, root: SeenInode) -> bool:
        db, attr = self.db, root.attr
        node, view, inode = db.execute(
            "SELECT t.node, i.view, i.inode FROM trees t LEFT JOIN nodes i ON i.id=t.node"
            " WHERE t.id=?",
            (tree,),
        ).fetchone()
        if (view, inode) == (attr.view, attr.inode):
            self._take([root], self._find_all(tree, [root]))
            return False
        db.execute("DELETE FROM names WHERE parent IN (SELECT id FROM nodes WHERE tree=?)", (tree,))
        db.execute("DELETE FROM nodes WHERE tree=?", (tree,))
        self._directories.clear()
        before, node = node, self._add_nodes(tree, [root])
        db.execute("UPDATE names SET node=? WHERE node=?", (node, before))  # see `join`
        db.execute("UPDATE trees SET node=? WHERE id=?", (node, tree))
        return True

    def join(self, tree: int, placed: Mapping[int, int]) -> None:
        """Let the names of placed directories lead to their own trees: number -> tree.

        Delete the trees of others, which are elsewhere or closed now, and list again the
        directories that named them. Later events and listings of `tree` may undo this for a while.
        """
        db = self.db
        known = db.execute("SELECT id, -at_version FROM trees WHERE at_version<0").fetchall()
        others = [number for number, place in known if place not in placed]
        again = (
            "UPDATE nodes SET todo=1 WHERE id IN"
            " (SELECT n.parent FROM names n JOIN trees t ON t.node=n.node WHERE t.id=?)"
        )
        names = (
            "SELECT n.id, t.node FROM nodes i CROSS JOIN names n ON n.node=i.id"
            " CROSS JOIN trees t ON t.id=? WHERE i.tree=? AND i.view=?"
        )
        found = [
            (node, name)
            for view, part in placed.items()
            for name, node in db.execute(names, (part, tree, view)).fetchall()
        ]
        if others or found:
            with self._write():
                for number in others:
                    db.execute(again, (number,))
                    self._drop_tree(number)
                db.executemany("UPDATE names SET node=? WHERE id=?", found)

    def lose_events(self, tree: int, cursor: int) -> None:
        """List every directory again, because events were deleted before they were read."""
        with self._write():
            marked = "UPDATE nodes SET todo=1, kept=0 WHERE tree=? AND type=? AND open"
            self.db.execute(marked, (tree, DIRECTORY))
            self.db.execute("UPDATE nodes SET kept=0 WHERE tree=?", (tree,))
            self.db.execute("UPDATE trees SET cursor=? WHERE id=?", (cursor, tree))
            self._directories.clear()

    def end(self, tree: int) -> None:
        """Note that a tree was used, and delete fields that nothing shows any more."""
        db = self.db
        used = "UPDATE trees SET used=? WHERE id=? AND at_version"
        db.execute(used, (time.time(), tree))
        last = db.execute("SELECT max(id) FROM sets").fetchone()[0] or 0
        tidied = db.execute("SELECT max(tidied) FROM trees").fetchone()[0]
        if tidied and last - tidied <= PRUNE_SETS:
            return
        with self._write():
            if tidied:
                self._sets.prune()
            db.execute("CREATE INDEX IF NOT EXISTS fields_value ON fields(label, value)")
            db.execute("UPDATE trees SET tidied=?", (last or 1,))

    # ------------------------------------------------------------ events

    def apply(self, tree: int, page: EventsReply, version: int) -> bool:
        """Apply a page of events that was read at `version`, and store its cursor.

        Return whether nothing has to be listed or read.
        """
        db = self.db
        assert page.root is not None
        cursor, ahead, *seen_root = db.execute(
            "SELECT cursor, ahead, i.view, i.inode, i.version FROM trees t"
            " LEFT JOIN nodes i ON i.id=t.node WHERE t.id=?",
            (tree,),
        ).fetchone()
        root = page.root.attr
        same = seen_root == [root.view, root.inode, root.version] and not page.events
        if same and page.cursor - cursor < IDLE_VERSIONS:
            return self._is_complete(tree)  # a transaction costs more than to read these again
        with self._write():
            if not self._set_root(tree, page.root):
                kept: dict[Place, tuple[int, int]] = {}
                known = self._find_all(tree, page.inodes)
                is_current = True
                for event in page.events:
                    node, seen = known.get((event.inode_view, event.inode), (0, 0))[:2]
                    if event.kind == EventKind.PUBLISH:
                        _keep(event, kept)
                        if node and (seen or 0) <= cursor:
                            continue  # the file is not new, so it has its name already
                    if event.kind == EventKind.RENAME and self._move(tree, event, node):
                        continue
                    self._apply(tree, event, ahead, kept)
                    self._sweep()  # what left may come back, and have changed meanwhile
                    is_current = False
                if not is_current:
                    known = self._find_all(tree, page.inodes)
                self._take(page.inodes, known, kept)
            after = "UPDATE trees SET cursor=?, ahead=? WHERE id=?"
            db.execute(after, (page.cursor, version if page.more else ahead, tree))
        return self._is_complete(tree)

    def _is_complete(self, tree: int) -> bool:
        left = "SELECT EXISTS(SELECT 1 FROM nodes WHERE todo AND tree=?)"
        left += " OR EXISTS(SELECT 1 FROM names WHERE file IS NULL)"
        return not self.db.execute(left, (tree,)).fetchone()[0]

    def _apply(
        self, tree: int, event: Event, ahead: int, kept: dict[Place, tuple[int, int]]
    ) -> None:
        here = self._listed(tree, event.view, event.chain)
        there = self._listed(tree, event.view, event.to_chain)
        kind, place = event.kind, (event.inode_view, event.inode)
        if kind == EventKind.REMOVE:
            self._unname(here, event.name)
        elif kind == EventKind.RENAME:
            if there:
                self._name(tree, there, event.to_name, place)
            self._unname(here, event.name)
        elif kind == EventKind.EXCHANGE:
            if event.other is None:  # of state format 1
                for directory in (here, there):
                    self.db.execute("UPDATE nodes SET todo=1 WHERE id=?", (directory,))
                self._directories.clear()
                return
            if here:
                self._name(tree, here, event.name, event.other)
            if there:
                self._name(tree, there, event.to_name, place)
        elif kind in (EventKind.SETATTR, EventKind.XATTR):
            # A page that was read before may lack events of a directory that was closed then.
            if event.version <= ahead:
                self._list_again(self._find(tree, place))
            if event.generation == event.version:  # truncated
                kept[place] = event.generation, 0
        elif kind != EventKind.SNAPSHOT and here and (event.name or event.names):
            for number, name in enumerate(event.names or (event.name,)):
                self._name(tree, here, name, (place[0], place[1] + number))

    def _listed(self, tree: int, view: int, chain: tuple[int, ...]) -> int:
        """Return the directory of an event if its names are known; else 0."""
        if not chain:
            return 0
        place = view, chain[0]
        node = self._directories.get(place)
        if node is None:
            row = self.db.execute(
                "SELECT id FROM nodes WHERE inode=? AND view=? AND tree=? AND open AND NOT todo",
                (chain[0], view, tree),
            ).fetchone()
            node = self._directories[place] = row[0] if row else 0
        return node

    def _list_again(self, node: int) -> None:
        row = self.db.execute("SELECT type FROM nodes WHERE id=?", (node,)).fetchone()
        if row and row[0] == DIRECTORY:
            self._empty(node)
            self.db.execute("UPDATE nodes SET todo=open WHERE id=?", (node,))
            self._directories.clear()

    # ------------------------------------------------------------ names and nodes

    def _find(self, tree: int, place: Place) -> int:
        row = self.db.execute(
            "SELECT id FROM nodes WHERE inode=? AND view=? AND tree=?", (place[1], place[0], tree)
        ).fetchone()
        return row[0] if row else 0

    def _name(self, tree: int, parent: int, name: bytes, place: Place) -> None:
        """Let a name lead to an inode, whatever it led to before."""
        db = self.db
        row = db.execute(
            "SELECT n.id, n.node, i.view, i.inode FROM names n JOIN nodes i ON i.id=n.node"
            " WHERE parent=? AND name=?",
            (parent, name),
        ).fetchone()
        if row is not None and row[2:] == place:
            return
        node = self._find(tree, place)
        if not node:
            node = self._new_nodes(1)
            new = "INSERT INTO nodes(id, tree, view, inode, open, todo, own) VALUES(?,?,?,?,0,0,'')"
            db.execute(new, (node, tree, *place))
        if row is None:
            new = "INSERT INTO names(parent, name, node, kind) VALUES(?, ?, ?, ?)"
            db.execute(new, (parent, name, node, format_of(name, self.rules, self._format(parent))))
        else:
            db.execute("UPDATE names SET node=?, file=NULL WHERE id=?", (node, row[0]))
            self._loose.append(row[1])

    def _move(self, tree: int, event: Event, node: int) -> bool:
        """Change a name in one step, which suits most renames. Return whether it did."""
        here = self._listed(tree, event.view, event.chain)
        there = self._listed(tree, event.view, event.to_chain)
        if not (here and there):
            return False
        kind = format_of(event.to_name, self.rules, self._format(there))
        moved = (
            "UPDATE OR IGNORE names SET parent=?1, name=?2, kind=?3, file=iif(kind=?3, file, NULL)"
            " WHERE parent=?4 AND name=?5 AND node=?6"
        )
        before = self._format(node)
        if not self.db.execute(
            moved, (there, event.to_name, kind, here, event.name, node)
        ).rowcount:
            return False
        if kind != before:
            self._pass_format_down(node)
        return True

    def _unname(self, parent: int, name: bytes) -> None:
        row = self.db.execute(
            "SELECT id, node FROM names WHERE parent=? AND name=?", (parent, name)
        ).fetchone()
        if row is not None:
            self.db.execute("DELETE FROM names WHERE id=?", (row[0],))
            self._loose.append(row[1])

    def _empty(self, node: int) -> None:
        below = self.db.execute("SELECT node FROM names WHERE parent=?", (node,))
        if nodes := [one for (one,) in below]:
            self._loose += nodes
            self.db.execute("DELETE FROM names WHERE parent=?", (node,))

    def _sweep(self) -> None:
        """Drop nodes without a name, and everything below them that has no other name."""
        db = self.db
        while self._loose:
            node = self._loose.pop()
            if db.execute("SELECT 1 FROM names WHERE node=? LIMIT 1", (node,)).fetchone():
                self._pass_format_down(node)
                continue
            if db.execute("SELECT 1 FROM trees WHERE node=?", (node,)).fetchone():
                continue
            db.execute("DELETE FROM nodes WHERE id=?", (node,))
            self._empty(node)
            self._directories.clear()

    def _find_all(self, tree: int, many: Sequence[Seen]) -> dict[Place, tuple[Any, ...]]:
        """Return the inodes that are known: (id, version, todo, kept, *what `_take` compares)."""
        found: dict[Place, tuple[Any, ...]] = {}
        columns = "id, version, todo, kept, type, size, mtime, generation, open, own"
        for start in range(0, len(many), ROWS):
            inodes = [one.attr.inode for one in many[start : start + ROWS] if one.attr]
            marks = ",".join("?" * len(inodes))
            rows = self.db.execute(
                f"SELECT view, inode, {columns} FROM nodes WHERE inode IN ({marks}) AND tree=?",
                (*inodes, tree),
            )
            found |= {(view, inode): row for view, inode, *row in rows}
        return found

    def _take(
        self,
        many: Sequence[Seen],
        known: Mapping[Place, tuple[Any, ...]],
        kept: Mapping[Place, tuple[int, int]] = NOTHING,
    ) -> None:
        """Note the present attributes of inodes, and what has to be read again because of them.

        `known` is what `_find_all` returns now. `kept` has the generation of files that changed,
        and how many bytes did not change.
        """
        changed, stale = [], []
        for seen in many:
            attr = seen.attr
            assert attr is not None
            place = attr.view, attr.inode
            row = known.get(place)
            if row is None or row[1] == attr.version:
                continue
            node, _, todo, kept_bytes, *before = row
            kind, is_open, own = _judge(seen)
            now = [kind, attr.size, attr.mtime_ns, attr.generation, int(is_open), own]
            if now == before and own is not None:
                continue  # it was renamed, or has another owner: nothing that counts here
            generation, was_open = before[3:5]
            if generation != attr.generation:
                last, least = kept.get(place, (0, 0))
                kept_bytes = min(kept_bytes or 0, least if last == attr.generation else 0)
            if kind == DIRECTORY:
                todo = int(is_open and (todo or not was_open))
                if was_open != is_open:
                    self._directories.clear()
                if was_open and not is_open:
                    self._empty(node)
            changed.append((attr.version, todo, kept_bytes, *now, node))
            if own is None or before[3:] != now[3:]:
                stale.append((node,))
        self.db.executemany(
            "UPDATE nodes SET version=?, todo=?, kept=?, type=?, size=?, mtime=?, generation=?,"
            " open=?, own=? WHERE id=?",
            changed,
        )
        self.db.executemany("UPDATE names SET file=NULL WHERE node=?", stale)

    # ------------------------------------------------------------ listings

    def to_list(self, tree: int, limit: int) -> list[tuple[int, int, int]]:
        """Return (node, view, inode) of directories that have to be listed."""
        rows = "SELECT id, view, inode FROM nodes WHERE todo AND tree=? LIMIT ?"
        return self.db.execute(rows, (tree, limit)).fetchall()

    def listed(self, tree: int, pages: Iterable[tuple[int, bytes, DirPage | None]]) -> None:
        """Apply pages of listings: (directory, the last name before the page, page).

        None is a directory that is gone or closed now.
        """
        with self._write():
            for node, after, page in pages:
                if page is None:
                    self.db.execute("UPDATE nodes SET todo=0, open=0 WHERE id=?", (node,))
                    self._empty(node)
                else:
                    self._apply_page(tree, node, after, page)
            self._directories.clear()
            names = self.db.execute("SELECT max(id) FROM names").fetchone()[0]
            if names is not None and names > NAMES_MAX:
                count = self.db.execute("SELECT count(*) FROM names").fetchone()[0]
                if count > NAMES_MAX:
                    message = f"more than {NAMES_MAX} names are too many for an index"
                    raise ResultTooLarge(message, hint="ask about a directory below")

    def _apply_page(self, tree: int, node: int, after: bytes, page: DirPage) -> None:
        db = self.db
        if db.execute("SELECT 1 FROM nodes WHERE id=?", (node,)).fetchone() is None:
            return
        # Judge the directory by the attributes that came with its names: it may have closed since.
        directory = [SeenInode(page.directory, page.access, 0)]
        self._take(directory, self._find_all(tree, directory))
        if page.access & (R | X) != R | X:
            return
        found = db.execute(
            "SELECT n.name, n.node, i.view, i.inode, i.version FROM names n JOIN nodes i"
            " ON i.id=n.node WHERE parent=? AND name>? AND name<=?",
            (node, after, page.after if page.more else b"\xff" * (NAME_BYTES_MAX + 1)),
        )
        known = {name: row for name, *row in found}
        new: list[DirEntry] = []
        changed: list[DirEntry] = []
        for entry in page.entries:
            row = known.pop(entry.name, None)
            if row is None or row[1:3] != [entry.view, entry.inode]:
                if row is not None:
                    self._unname(node, entry.name)
                new.append(entry)
            elif entry.attr is not None and row[3] != entry.attr.version:
                changed.append(entry)
        for name in known:
            self._unname(node, name)
        self._take(changed, self._find_all(tree, changed))
        self._add(tree, node, new)
        if not page.more:
            db.execute("UPDATE nodes SET todo=0 WHERE id=?", (node,))

    def _add(self, tree: int, parent: int, entries: list[DirEntry]) -> None:
        """Add names that the directory does not have yet, with their inodes."""
        known = self._find_all(tree, entries)
        self._take(entries, known)
        nodes = {place: row[0] for place, row in known.items()}
        new = {(one.view, one.inode): one for one in entries if (one.view, one.inode) not in nodes}
        first = self._add_nodes(tree, list(new.values()))
        nodes |= {place: first + number for number, place in enumerate(new)}
        rows, above = [], self._format(parent)
        for entry in entries:
            form = format_of(entry.name, self.rules, above)
            has_fields = entry.access & R and (
                entry.xattr_bytes or (form and entry.file_type == REGULAR)
            )
            node = nodes[entry.view, entry.inode]
            rows.append((parent, entry.name, node, form, None if has_fields else 0))
        insert(self.db, "names(parent, name, node, kind, file)", rows)

    def _add_nodes(self, tree: int, many: Sequence[Seen]) -> int:
        """Add inodes, and return the number of the first; the others follow."""
        first = self._new_nodes(len(many))
        rows = []
        for number, seen in enumerate(many):
            attr = seen.attr
            assert attr is not None
            kind, is_open, own = _judge(seen)
            rows.append(
                (
                    *(first + number, tree, attr.view, attr.inode, attr.version, kind, attr.size),
                    *(attr.mtime_ns, attr.generation, is_open, int(is_open and kind == DIRECTORY)),
                    *(own, 0, 0),
                )
            )
        insert(self.db, "nodes", rows)
        return first

    def _new_nodes(self, count: int) -> int:
        """Return the first of `count` numbers that this object never used for another node."""
        last = self.db.execute("SELECT max(id) FROM nodes").fetchone()[0] or 0
        first = max(last, self._last_node) + 1
        self._last_node = first + count - 1
        return first

    # ------------------------------------------------------------ fields

    def missing(self, tree: int, limit: int) -> Missing:
        """Give names the fields that are known, and return what has to be read for the others."""
        form = f"iif(i.type=iif(n.kind='{STEP}', {DIRECTORY:d}, {REGULAR:d}), n.kind, '')"
        rows = self.db.execute(
            "SELECT n.id, i.id, i.view, i.inode, i.generation, i.size, i.open,"
            f" {form}, i.own, i.base, i.kept, s.id"
            " FROM names n CROSS JOIN nodes i ON i.id=n.node LEFT JOIN sets s ON s.inode=i.inode"
            f" AND s.generation=i.generation AND s.kind={form} AND s.own=i.own"
            " WHERE n.file IS NULL AND i.tree=? LIMIT ?",
            (tree, limit),
        ).fetchall()
        own: dict[int, tuple[int, int, int]] = {}
        files: dict[tuple[int, int, str], tuple[Wanted, list[int]]] = {}
        known: list[tuple[int, int]] = []
        if not rows:
            return Missing([], [], 0)
        with self._write():
            for name, node, view, inode, generation, size, is_open, kind, text, *rest in rows:
                base, kept, found = rest
                if not is_open or (kind in {"", STEP} and text == ""):
                    known.append((0, name))
                elif text is None:
                    own[node] = node, view, inode
                elif found is not None:
                    known.append((found, name))
                elif text and (made := self._sets.merge(inode, generation, kind, text)):
                    known.append((made, name))
                else:
                    key = inode, generation, kind  # clones share it
                    if key not in files:
                        state = self._sets.state(inode, base, kind, kept) if base else b""
                        files[key] = Wanted(view, inode, generation, size, kind, state), []
                    files[key][1].append(name)
            self.db.executemany("UPDATE names SET file=? WHERE id=?", known)
        return Missing(list(own.values()), list(files.values()), len(rows))

    def set_own(self, found: Iterable[tuple[int, bytes]]) -> None:
        """Store the fields set by hand of nodes. Invalid JSON becomes `null`."""
        rows = []
        for node, data in found:
            try:
                text = json.dumps(json.loads(data), sort_keys=True) if data else ""
                rows.append((text, node))
            except ValueError, RecursionError:
                rows.append(("null", node))
        with self._write():
            self.db.executemany("UPDATE nodes SET own=? WHERE id=?", rows)

    def save(self, tree: int, found: Sequence[Read]) -> None:
        """Store the fields of files, and give them to their names.

        A file that changed while it was read has the newer fields until its event comes.
        """
        with self._write():
            whole = [(one, one.extracted) for one in found if one.extracted is not None]
            keys = [(one.wanted.inode, one.generation, one.wanted.kind, "") for one, _ in whole]
            sets = dict(zip(keys, self._sets.add(keys, [one for _, one in whole]), strict=True))
            files, gone, bases = [], [], []
            for one in found:
                wanted = one.wanted
                if one.extracted is None:
                    gone += [(name,) for name in one.names]
                    continue
                number = sets[wanted.inode, one.generation, wanted.kind, ""]
                if one.generation != wanted.generation:
                    self._show_newer(one, number)
                    continue
                files += [(number, name) for name in one.names]
                if one.extracted.state:
                    place = wanted.inode, wanted.view, tree
                    bases.append((wanted.generation, wanted.size, *place))
            self.db.executemany("UPDATE names SET file=0 WHERE id=?", gone)
            # Names of files with fields set by hand wait until `missing` merges both.
            own = "SELECT 1 FROM nodes i WHERE i.id=names.node AND i.own<>''"
            self.db.executemany(f"UPDATE names SET file=? WHERE id=? AND NOT EXISTS ({own})", files)
            where = "inode=? AND view=? AND tree=?"
            self.db.executemany(f"UPDATE nodes SET base=?, kept=? WHERE {where}", bases)

    def _show_newer(self, one: Read, number: int) -> None:
        """Give names the set of a generation that their node does not know yet."""
        wanted = one.wanted
        own = "SELECT i.own FROM names n JOIN nodes i ON i.id=n.node WHERE n.id=?"
        for name in one.names:
            (text,) = self.db.execute(own, (name,)).fetchone()
            merged = text and self._sets.merge(wanted.inode, one.generation, wanted.kind, text)
            self.db.execute("UPDATE names SET file=? WHERE id=?", (merged or number, name))


def _keep(event: Event, kept: dict[Place, tuple[int, int]]) -> None:
    """Note how many bytes of a file did not change in any event so far."""
    place = event.inode_view, event.inode
    least = kept.get(place, (0, event.kept_bytes))[1]
    kept[place] = event.generation, min(least, event.kept_bytes)


def _judge(seen: Seen) -> tuple[int, bool, str | None]:
    """Return the type of an inode, whether the user may read it, and its fields set by hand.

    These are None if it may have some.
    """
    assert seen.attr is not None
    kind = seen.attr.mode >> 12
    need = R | X if kind == DIRECTORY else R
    is_open = seen.access & need == need
    return kind, is_open, None if is_open and seen.xattr_bytes else ""
