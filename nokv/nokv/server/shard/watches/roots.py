"""Locates watched inodes: where they are now, and where they were before rollbacks.

A rollback replaces a view by a new one, so an inode's place, (view, inode number), changes.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from nokv.errors import NokvError, PermissionDenied, Stale
from nokv.state.machine import StateMachine
from nokv.state.reads.watching import Place
from nokv.state.store.records import StoredEvent, View
from nokv.types.limits import DEPTH_MAX, NESTED_VIEWS_MAX
from nokv.types.reads import Access, AttrReply
from nokv.types.values import At, Attr, Caller, FileType

VIEWS_EXAMINED_MAX: Final = 4096
"""Maximum number of views examined when a watch opens, newest first."""

LOOKS_MAX: Final = 256
"""Maximum number of views searched for an inode that rollbacks may have moved, newest first."""

_READ, _SEARCH = 4, 1


class _Lines:
    """Groups live views into lines: all views that descend from the same first view by rollbacks.

    The numbers, identities and replaced views of a view never change, so each record is read once.
    The caller removes views that have died since.
    """

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._first: dict[int, int] = {}
        """View -> first view of its line."""
        self._views: dict[int, list[int]] = {}
        """First view -> live views of its line, ascending."""
        self._next_view: dict[int, int] = {}
        """View -> the view that replaced it."""
        self._newest: dict[Place, int] = {}
        """Identity -> the newest view that has it."""
        self._next = 0
        """The first view number that was not read yet."""

    def of(self, view: int) -> list[int]:
        """Return the known live views of a view's line, ascending.

        An empty list is a new one; any other list is shared, and the caller may remove dead views
        from it.
        """
        self._read()
        return self._views.get(self._first_of(view), [])

    def after(self, place: Place) -> Iterator[int]:
        """Yield the views that replaced a directory and its view by rollbacks, newest only."""
        self._read()
        if place in self._newest:
            yield self._newest[place]
        view = place[0]
        while view in self._next_view:
            view = self._next_view[view]
        if view != place[0]:
            yield view

    def _read(self) -> None:
        if len(self._first) > 4 * VIEWS_EXAMINED_MAX:
            self._first.clear()
            self._views.clear()
            self._next_view.clear()
            self._newest.clear()
            self._next = 0
        end = self._machine.counters.next_view
        for number in range(max(1, self._next, end - VIEWS_EXAMINED_MAX), end):
            record = self._machine.view(number)
            if record is None:
                continue
            first = self._first_of(number)
            self._first[number] = first
            self._newest[record.identity] = number
            if record.replaces is not None:
                self._first[record.replaces] = first
                self._next_view[record.replaces] = number
            if not record.dead:
                self._views.setdefault(first, []).append(number)
        self._next = end

    def _first_of(self, view: int) -> int:
        """Follow identities back to the first view. Only a rollback passes an identity on."""
        while view not in self._first:
            record = self._machine.view(view)
            if record is None or record.identity[0] == view:
                return view
            assert record.identity[0] < view, f"view {view} has the identity of a later one"
            view = record.identity[0]
        return self._first[view]


class Roots:
    """Finds watched inodes. Call it between entries only."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._lines = _Lines(machine)
        self.looks = 0
        """Number of reads so far. Callers use it to share the event loop fairly."""

    def find(self, caller: Caller, at: At) -> Attr:
        """Return the watched inode. If it was named by number, follow it through rollbacks.

        This lets a client resume a watch that was interrupted by a rollback.
        """
        try:
            return self.root(caller, at)
        except Stale:
            moved = None if at.path else self.now((at.view, at.inode))
            if moved is None or not self.is_open(caller, moved):
                raise
            return self.root(caller, At(*moved))

    def is_open(self, caller: Caller, place: Place) -> bool:
        """Whether the caller may learn of a place that it did not name. A token must reach it."""
        if caller.grant is not None:
            try:
                self.root(caller, At(*place))
            except NokvError:
                return False
        return True

    def way(self, at: At) -> frozenset[Place]:
        """Return the directories and symbolic links that a path passes, without its last inode."""
        here = at.view, at.inode
        found = [here]
        for name in at.path:
            for follow in (False, True):
                _, reply = self._machine.read(Caller(), Access(At(*here, (name,), follow), 0))
                assert isinstance(reply, AttrReply)
                found.append((reply.attr.view, reply.attr.inode))
            here = found[-1]
        return frozenset(found) - {here}

    def before(self, root: Place) -> tuple[list[Place], int]:
        """Return the former places of a watched inode, because older events name those.

        The second value is the version since which the places are known; 0 means always.
        """
        inode = root[1]
        found, since = self._line(root[0])
        if len(found) == 1:
            return [], since
        above = self._machine.directories(*root)
        views = islice(self._machine.views(), VIEWS_EXAMINED_MAX)
        inside = [(n, r) for n, r in views if r.dead and r.identity[1] in above]
        while True:
            # A view that died with a view of this line lay inside the part that was replaced.
            records = [self._machine.view(view) for view in found]
            ended = {record.created for record in records if record is not None}
            more = [
                number
                for number, record in inside
                if number not in found and record.dead in ended and record.identity[0] in found
            ]
            if not more:
                break
            for number in more:
                line, known = self._line(number)
                found |= line
                since = max(since, known)
        places = [(view, inode) for view in sorted(found - {root[0]})]
        return [place for place in places if not self.is_alive(place)], since

    def now(self, place: Place) -> Place | None:
        """Return where an inode is now, after any rollbacks; None if that is unknown."""
        if self.is_alive(place):
            return place
        inode = place[1]
        # An ancestor may have been rolled back after the inode moved away, so other views may show
        # it too.
        for number in self._lines.after(place):
            if self.is_alive((number, inode)):
                return number, inode
        numbers = self._lines.of(place[0])
        for number in numbers[-1 : -LOOKS_MAX - 1 : -1]:
            if number <= place[0]:
                break  # a rollback always creates a view with a higher number
            record = self._machine.view(number)
            self.looks += 1
            if record is None or record.dead:
                numbers.remove(number)
            elif inode < record.first_inode and self.is_alive((number, inode)):
                return number, inode
        return None

    def may_concern(self, root: Place, event: StoredEvent) -> bool:
        """Whether a rollback may have moved a watched inode.

        This is a cheap check, which does not read the inode itself.
        """
        old = self._replaced(event)[1]
        return any(place[0] == old for place in self._levels(root))

    def rolled_back(self, root: Place, event: StoredEvent) -> Place | None:
        """Return the place to which a rollback moved a watched inode; None if it did not move it.

        It did if it replaced the inode itself, or one of its ancestors or their views.
        """
        number = event.inode_view
        assert number is not None, "a rollback creates a view"
        view, old = self._replaced(event)
        whole = view is not None and view.replaces is not None
        for place in self._levels(root):
            gone = place[0] == old and not self.is_alive(place)
            if gone and (whole or self.now((number, place[1])) is not None):
                return self._inside(number, view, root[1])
        return None

    def _replaced(self, event: StoredEvent) -> tuple[View | None, int]:
        """Return the view that a rollback created, if it exists, and the view that it replaced."""
        assert event.inode_view is not None, "a rollback creates a view"
        view = self._machine.view(event.inode_view)
        return view, event.view if view is None or view.replaces is None else view.replaces

    def _inside(self, number: int, view: View | None, inode: int) -> Place:
        """Return an inode's place in the view that a rollback created or in a nested view."""
        if view is not None and not self.is_alive((number, inode)):
            # One command numbers its views consecutively, starting with the outermost.
            for other in range(number + 1, number + 1 + NESTED_VIEWS_MAX):
                record = self._machine.view(other)
                if record is not None and record.created != view.created:
                    break
                if record is not None and self.is_alive((other, inode)):
                    return other, inode
                if other >= self._machine.counters.next_view:
                    break
        return number, inode

    def _levels(self, place: Place) -> Iterator[Place]:
        """Yield a place, then the directory that holds its view, and so on up to the root."""
        for _ in range(DEPTH_MAX):
            yield place
            record = self._machine.view(place[0]) if place[0] else None
            if record is None or record.holder is None:
                return
            place = record.holder[:2]

    def _line(self, view: int) -> tuple[set[int], int]:
        """Return a view and all known views that it replaced by rollbacks.

        The second value is the version since which that is complete; 0 means always.
        """
        found, todo, since = {view}, [view], 0
        while todo:
            number = todo.pop()
            record = self._machine.view(number)
            if record is None:
                continue
            since = max(since, self._began(number, record))
            lost = record.replaces is not None and self._machine.view(record.replaces) is None
            if lost or len(found) >= VIEWS_EXAMINED_MAX:
                since = max(since, record.created)
            if len(found) >= VIEWS_EXAMINED_MAX:
                break
            for before in (record.replaces, record.identity[0]):
                if before is not None and before not in found:
                    found.add(before)
                    todo.append(before)
        return found, since

    def _began(self, number: int, record: View) -> int:
        """Return the version of the rollback that created a nested view; 0 if no rollback did.

        The records do not tell which view such a nested view replaced.
        """
        if record.identity[0] != number:
            return 0
        created = record.created
        while record.holder is not None and record.holder[0]:
            number = record.holder[0]
            above = self._machine.view(number)
            if above is None:
                return created  # both are gone, so their origin is unknown
            if above.created != created:
                return 0
            if above.identity[0] != number:
                return created
            record = above
        return 0

    def is_alive(self, place: Place) -> bool:
        """Whether the place can be reached by a path."""
        self.looks += 1
        try:
            self._machine.read(Caller(), Access(At(*place), 0))
        except NokvError:
            return False
        return True

    def root(self, caller: Caller, at: At) -> Attr:
        """Return the watched inode. Raises an error if the caller may not read it."""
        machine = self._machine
        _, found = machine.read(caller, Access(at, 0))
        assert isinstance(found, AttrReply)
        directory = found.attr.mode >> 12 == FileType.DIRECTORY
        machine.read(caller, Access(at, _READ | _SEARCH if directory else _READ))
        place = found.attr.view, found.attr.inode
        if not machine.covers(caller, place[0]):
            message = "permission denied: a watch needs a directory in one of the token's scopes"
            raise PermissionDenied(message, hint="list them: nokv token show")
        record = machine.view(place[0]) if place[0] else None
        if record is not None and not machine.may_reach(Caller(), (place[0], record.root)):
            raise Stale(f"view {place[0]} lies in the trash")
        if caller.uid and directory and not machine.may_reach(caller, place):
            message = "permission denied: uid {} may not search a directory above"
            raise PermissionDenied(message, caller.uid)
        return found.attr
