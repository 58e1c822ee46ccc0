"""Random programs in a namespace whose directories are delegated again and again.

The world acts as holders and leader: it asks for delegations, and repeats a command that was held
back after it has ended the recalls. What a holder has read must remain true until then,
except that the only holder of a directory may change its contents.
"""

from __future__ import annotations

from random import Random
from typing import Any

import msgspec
from tests.machine.rules import NamespaceMachine
from tests.machine.world import World, content_of, internal, recorded

from nokv.types import commands as c
from nokv.types import reads as r
from nokv.types.delegations import Delegate, EndRecalls, GetDelegation, Own
from nokv.types.formats import DELEGATIONS_FORMAT, OWN_CHANGES_FORMAT
from nokv.types.inline import MoveClosed, MoveInline
from nokv.types.limits import PAGE_MAX, UINT63_MAX
from nokv.types.results import Result
from nokv.types.values import At, Caller, FileType
from nokv_model.core.tree import Key

HOLDERS = range(1, 12)


class DelegatingWorld(World):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._random = Random(0)
        self._memory: dict[Key, tuple[At, dict[bytes, object]]] = {}
        self.held_back = 0

    @recorded
    def apply(self, commands: list[c.Command], **steps: int) -> list[Result]:
        if self.machine.format >= DELEGATIONS_FORMAT and self.machine.initialised():
            self._delegate()
        if self.machine.format >= OWN_CHANGES_FORMAT:
            commands = [msgspec.structs.replace(one, own=self._own()) for one in commands]
        results = self._checked(commands, **steps)
        for number, command in enumerate(commands):
            while results[number].version in self.machine.delegations.blocked:
                self.held_back += 1
                self._checked([internal(EndRecalls(tuple(self.machine.delegations.recalls)))])
                [results[number]] = self._checked([command])
        return results

    def _own(self) -> Own | None:
        """Name most directories for the first holder, also those that it does not have alone."""
        rows, draw = self.machine.delegations.rows, self._random
        kept, returned = (tuple(k for k in rows if draw.random() < part) for part in (0.8, 0.2))
        return draw.choice((None, Own(HOLDERS[0], kept, returned, draw.random() < 0.8)))

    def _checked(self, commands: list[c.Command], **steps: int) -> list[Result]:
        results = super().apply(commands, **steps)
        done = (one.own for one, result in zip(commands, results, strict=True) if not result.code)
        kept = {key for own in done if own for key in own.kept}
        rows = self.machine.delegations.rows
        have = {key: (frozenset(one.holders) or None, one.recalled) for key, one in rows.items()}
        want = {key: (d.holders, d.recalled) for key, d in self.model.state.delegations.items()}
        assert have == want
        self._memory = {key: one for key, one in self._memory.items() if key in rows}
        for key, (at, known) in self._memory.items():
            shown = self._read(at)
            if key in kept and rows[key].holders == (HOLDERS[0],):
                assert (shown[b"."].view, shown[b"."].inode) == key, f"{at} has moved"
                self._memory[key] = at, shown
                continue
            assert shown.keys() == known.keys(), f"the names of {at} have changed"
            if any(isinstance(one.op, MoveInline | MoveClosed) for one in commands):
                known.update({n: shown[n] for n in known if _is_still_valid(known[n], shown[n])})
            assert all(known[name] in (None, shown[name]) for name in known), f"{at} has changed"
        return results

    def _delegate(self) -> None:
        """Ask for most directories, also hidden ones, and remember those that are held."""
        forest, draw = self.model.state.forest, self._random
        keys = [key for key, one in forest.inodes.items() if one.is_directory]
        chosen = [key for key in keys if draw.random() < 0.6]
        holders = HOLDERS if draw.random() < 0.3 else HOLDERS[:1]
        self._checked([internal(Delegate(*key, draw.choice(holders))) for key in chosen])
        for key in self.machine.delegations.rows.keys() - self._memory.keys():
            above = reversed(forest.all_ancestors(forest.inodes[key]))
            at = At(path=tuple(name for one in above for _, name in forest.inodes[one].names))
            self.read(Caller(), GetDelegation(at, draw.choice(HOLDERS)))
            self._memory[key] = at, self._read(at)

    def _read(self, at: At) -> dict[bytes, object]:
        """Return what a mount would keep: all names, and the files with one name."""
        page = self.ask(r.ReadDir(at, b"", PAGE_MAX, plus=True))
        shown: dict[bytes, object] = {b".": msgspec.structs.replace(page.directory, version=0)}
        while True:
            for one in page.entries:
                attr, chunks = msgspec.structs.replace(one.attr, version=0), ()
                if one.file_type == FileType.REGULAR:
                    whole = r.BodyMap(At(one.view, one.inode), 0, UINT63_MAX, foreign=True)
                    chunks = self.ask(whole).chunks
                runs = [run._replace(born=0) for run in content_of(chunks)]
                is_covered = one.file_type != FileType.DIRECTORY and attr.nlink == 1
                shown[one.name] = (attr, runs) if is_covered else None
                shown[one.name + b"/"] = one.view, one.inode
            if not page.more:
                return shown
            page = self.ask(r.ReadDir(at, page.after, PAGE_MAX, plus=True))


def _is_still_valid(known: object, shown: object) -> bool:
    """Whether a file differs at most in the place of its inline bytes."""
    match known, shown:
        case (attr, list(runs)), (new_attr, list(new_runs)):
            return attr == new_attr and all(one.data or one in new_runs for one in runs)
    return False


def delegating(machine: type[NamespaceMachine]) -> type[NamespaceMachine]:
    """Return a machine whose worlds delegate."""

    def make_world(_: type) -> World:
        plain = machine.make_world()
        return DelegatingWorld(plain.kv, plain._reopen)

    return type("Delegating", (machine,), {"make_world": classmethod(make_world)})
