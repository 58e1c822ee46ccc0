"""Find the repositories that a merge touches, and hide from it what must not arrive."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import Final

from nokv.client.paths import Components
from nokv.client.versions.git.folder import is_file
from nokv.client.versions.merging.file_conflicts import attributes_of
from nokv.client.versions.merging.identity import MergeFile, Slot, in_order
from nokv.client.versions.merging.planning import MergedTree
from nokv.client.versions.merging.repositories.policy import GIT, Policy
from nokv.client.versions.merging.repositories.reading import PinnedFolder, Reading
from nokv.client.versions.merging.repositories.repository import Change, Repository, Way
from nokv.client.versions.merging.states import Shield, States
from nokv.client.versions.merging.view_matching import BASE, SIDES, SOURCE, TARGET

_Place = tuple[int, Components]
"""A side, and a path in it."""

_POINTER_BYTES: Final = 4096


class Places(Shield):
    """The repositories by their paths. It also knows pointers: files and links named `.git`."""

    def __init__(self, tree: MergedTree, policy: Policy, reading: Reading) -> None:
        """Take the plan that treats `.git` as ordinary files."""
        super().__init__(
            knows_git=True, lists_all=tree.files.states.shield.lists_all, may_hide=True
        )
        self.repositories: list[Repository] = []
        self.whole = tree.files.states.without_patterns()
        self._tree, self._policy, self._reading = tree, policy, reading
        self._at: dict[_Place, Repository] = {}
        self._submodules: dict[_Place, list[Repository]] = {}
        """A directory of a repository -> the repositories below it."""
        self._pointers: dict[_Place, Components | None] = {}
        """-> the source's path that it names; None if it does not change, or ends with its tree."""

    async def find(self) -> None:
        """Fill `repositories`, with their changes. Submodules come first, as their commits must."""
        files, each = self._tree.files, self.whole.loader.each
        slots = {slot for file in files.all for side in (BASE, SOURCE) for slot in file.names[side]}
        await each(in_order({one for one in slots if one[1] == GIT}), self._add)
        directories = [
            (len(path), file.number, path, file)
            for file in files.all
            if file.item.is_directory
            for path in _paths(files.states, file, SOURCE)
            if GIT in path and b"modules" in path[:-1]
        ]
        for *_, path, file in sorted(directories):  # each one depends on those above it
            if self.owner(SOURCE, path)[1].startswith(b"modules/"):
                await each([file], self._add_submodule)
        await each(files.all, self._note)
        self.repositories.sort(key=lambda one: (-one.path.count(b"/"), one.path))

    def _add(self, slot: Slot) -> None:
        files, (directory, name) = self._tree.files, slot
        items = [files.entry(side, slot) for side in SIDES]
        above = (next(_paths(files.states, directory, side), None) for side in SIDES)
        paths = [None if path is None else (*path, name) for path in above]
        places = [(side, path) for side, path in enumerate(paths) if path is not None]
        if name == GIT and any(GIT in path[:-1] for _, path in places):
            return
        if not any(one.is_directory for one in items if one):
            self._pointers |= dict.fromkeys(places, self._named_by(slot, paths[SOURCE]))
            return
        folders = [PinnedFolder(self._reading, self.whole, *one) for one in enumerate(items)]
        self.repositories.append(Repository(self._policy, paths, folders))
        self._at |= dict.fromkeys(places, self.repositories[-1])
        for side, path in places:
            for end in range(path.index(GIT) + 1, len(path)) if GIT in path else ():
                self._submodules.setdefault((side, path[:end]), []).append(self.repositories[-1])

    def _named_by(self, slot: Slot, path: Components | None) -> Components | None:
        base, source, target = (self._tree.files.entry(side, slot) for side in SIDES)
        contents = self._tree.contents
        is_moved = source and self.whole.item(BASE, source.key) not in (None, base)
        is_alone = source and len(source.names) == 1 and not is_moved
        if path is None or (
            is_alone and base and target and source and contents.are_equal(base, source)
        ):
            return None
        if not (source and is_alone and is_file(source.node)):
            return ()
        text = contents.beginning(source, _POINTER_BYTES).removesuffix(b"\n")
        relative = text.removeprefix(b"gitdir: ")
        if relative == text or relative != posixpath.normpath(relative):  # `link/..` leads anywhere
            return ()
        return tuple(posixpath.normpath(posixpath.join(*path[:-1], relative)).split(b"/"))

    def _add_submodule(self, directory: MergeFile) -> None:
        if any(self._tree.files.entry(side, (directory, b"HEAD")) for side in SIDES):
            self._add(*directory.names[SOURCE])

    def _note(self, file: MergeFile) -> None:
        states, (base, source, _) = self._tree.files.states, file.items
        old, new, ours = (self.owners(states, file, side) for side in SIDES)
        for repository, path in old | new:
            if repository is None:
                continue
            is_kept, is_removed = (repository, path) in old & new, (repository, path) not in new
            is_same = base and source and is_kept and self._tree.contents.are_equal(base, source)
            if not (base and source and is_same and attributes_of(base) == attributes_of(source)):
                is_ours = (repository, path) in ours
                change = Change(is_removed, file.item.is_directory, is_ours, not is_same)
                if path not in repository.changes or is_removed:  # or another inode has taken it
                    repository.changes[path] = change

    # ------------------------------------------------------------ paths

    def owner(self, side: int, path: Components) -> tuple[Repository | None, bytes]:
        """Return the innermost repository that contains a path, and the path in there."""
        for end in range(len(path), path.index(GIT), -1) if GIT in path else ():
            if found := self._at.get((side, path[:end])):
                return found, b"/".join(path[end:])
        return None, b""

    def owners(
        self, states: States, file: MergeFile, side: int
    ) -> set[tuple[Repository | None, bytes]]:
        """Return `owner` for each name of a file."""
        return {self.owner(side, path) for path in _paths(states, file, side)}

    def submodules_of(self, repository: Repository) -> list[Repository]:
        """Return the submodules of a repository that the merge compares."""
        below = self._submodules.get((SOURCE, repository.paths[SOURCE] or ()), ())
        return [one for one in below if one.way is not Way.KEEP]

    def omitted_pointers(self) -> list[Components]:
        """Return the source's paths of the changed pointers that do not arrive."""
        return sorted(at for side, at in self._pointers if side == SOURCE and self.hides(side, at))

    def hides(self, side: int, path: Components) -> bool:
        """See `Shield`."""
        if GIT not in path:
            return False
        if (side, path) in self._pointers:
            return not self._shows_pointer(self._pointers[side, path])
        repository, inside = self.owner(side, path)
        if repository is None:
            return side != TARGET and not self._policy.is_trusted
        is_passage = any(one.shows(b"") for one in self._submodules.get((side, path), ()))
        return not (is_passage or repository.shows(inside))

    def _shows_pointer(self, named: Components | None) -> bool:
        if named is None:
            return True
        found = self._at.get((SOURCE, named))
        if found is not None and (found.way is not Way.KEEP or found.folders[TARGET].exists):
            return True
        omitted = (path for one in self.repositories for path in one.changes if not one.shows(path))
        return self._policy.is_trusted and not any(one.startswith(b"worktrees/") for one in omitted)

    def source_wins(self, side: int, path: Components) -> bool:
        """See `Shield`."""
        repository, inside = self.owner(side, path)
        return repository is not None and repository.source_wins(inside)


def _paths(states: States, file: MergeFile, side: int) -> Iterator[Components]:
    item = file.items[side]
    return iter(()) if item is None else states.paths(side, item)
