"""Keep the origins and logs below a directory that an accept or a rollback replaces."""

from __future__ import annotations

from dataclasses import replace

from nokv.types.formats import INHERITING_FORMAT
from nokv_model.core.state import Snapshot
from nokv_model.core.step import Step
from nokv_model.core.tree import Forest, Inode


class Heritage:
    """Create it before the old views end, and call `pass_on` when the new ones exist."""

    def __init__(self, step: Step, top: Inode, snapshot: Snapshot, *, is_accepted: bool) -> None:
        self._state = state = step.state
        self._heirs: dict[int, int] = {}
        """Old view -> new view, for an accept."""
        self._old = [(one, state.identity(one)) for one in step.forest.walk(top) if one is not top]
        if state.format < INHERITING_FORMAT:
            return
        free = {self._place(step.forest, view): view for view in step.forest.views_below(top)[1:]}
        first, *nested = snapshot.shown.views_below(snapshot.shown.inodes[snapshot.root])
        before, heirs = {first: top.view}, {top.view: state.next_view}
        for new, view in enumerate(nested, state.next_view + 1):
            above, line = self._place(snapshot.shown, view)
            old = free.pop((before.get(above, -1), line), None)
            origin = state.origins.get(old or view)
            if old is not None:
                before[view], heirs[old] = old, new
                is_kept = origin and (is_accepted or origin.moved <= snapshot.version)
            else:
                is_kept = origin and is_accepted and origin.uid == step.caller.uid
            if is_kept:
                state.origins[new] = state.origins.pop(old or view)
        self._heirs = heirs if is_accepted else {}

    def _place(self, forest: Forest, view: int) -> tuple[int, int]:
        """Return the view that contains a view, and its line."""
        [(above, _)] = forest.inodes[self._state.root_of(view)].names
        return above[0], self._state.views[view].line or view

    def pass_on(self) -> None:
        """Give the new directories the logs of the old ones, and views their identities."""
        state = self._state
        for old, identity in self._old:
            view = self._heirs.get(old.view)
            if view is None:
                continue
            key = view, old.number
            if old.key == state.root_of(old.view):
                key = state.root_of(view)
                state.views[view] = replace(state.views[view], identity=identity)
                state.follow(old.key, key)
            if old.log and key in state.forest.inodes:
                state.forest.inodes[key].log = old.log
