"""Find out whether a body still belongs to a file, and whether that file is in the trash."""

from __future__ import annotations

from enum import IntEnum

from nokv.state.context import (
    is_kept,
    is_shown_root,
    iter_ancestors,
    load_inode,
    names_inside,
    view_of,
)
from nokv.state.store.pinned import Source


class Place(IntEnum):
    """Where a body is. For a file with several names, the highest one counts."""

    DROPPED = 0
    """No inode has it."""
    REMOVED = 1
    """In a tree or view that waits for the reaper."""
    TRASH = 2
    LIVE = 3
    """In the namespace, or staged."""


class Places:
    """The places of bodies, while no name changes. `staged` is the place of staged trees."""

    def __init__(self, source: Source, staged: Place = Place.LIVE) -> None:
        self._source = source
        self._staged = staged
        self._directories: dict[tuple[int, int], Place] = {}

    def of_body(self, view: int, ino: int, body: int) -> Place:
        """Return the place of a body, at any depth. None of the three numbers has to exist."""
        source = self._source
        inode = None if source.view(view) is None else load_inode(source, view, ino)
        if inode is None or inode.body != body:
            return Place.DROPPED
        if inode.nlink > 1:
            places = (self._of_directory(view, one) for one, _ in names_inside(source, view, ino))
            return max(places, default=Place.REMOVED)
        return self._of_directory(view, inode.parent) if inode.parent else self._of_top(view, ino)

    def _of_directory(self, view: int, directory: int) -> Place:
        place = self._directories.get((view, directory))
        if place is None:
            *_, top = iter_ancestors(self._source, view, directory)
            place = self._directories[view, directory] = self._of_top(view, top)
        return place

    def _of_top(self, view: int, top: int) -> Place:
        source, record = self._source, view_of(self._source, view)
        if not (is_kept(source, view) and is_shown_root(source, view, top, record)):
            return Place.REMOVED
        if top not in (record.root, record.trash):
            return self._staged
        while top == record.root and record.holder is not None:
            view, directory, _ = record.holder
            record = view_of(source, view)
            *_, top = iter_ancestors(source, view, directory)
        return Place.TRASH if top == record.trash else Place.LIVE
