"""Merge git repositories: plan again without what must not arrive, and add the commits."""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace

from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name
from nokv.client.versions.diff import Difference
from nokv.client.versions.git import layout
from nokv.client.versions.git.asking import local_tree
from nokv.client.versions.git.config import harmless_part
from nokv.client.versions.git.folder import is_file
from nokv.client.versions.merging.file_conflicts import attributes_of
from nokv.client.versions.merging.identity import MergeFile
from nokv.client.versions.merging.patterns import Patterns
from nokv.client.versions.merging.planning import MergedTree
from nokv.client.versions.merging.repositories.commits import Commits, object_files
from nokv.client.versions.merging.repositories.places import Places
from nokv.client.versions.merging.repositories.policy import (
    BRANCH,
    GIT,
    UNFOLLOWED,
    Policy,
    refusal,
)
from nokv.client.versions.merging.repositories.reading import PinnedFolder, Reading
from nokv.client.versions.merging.repositories.report import WorkingFiles, describe
from nokv.client.versions.merging.repositories.repository import Repository, Way
from nokv.client.versions.merging.repositories.writing import Writer
from nokv.client.versions.merging.results import GitRepository
from nokv.client.versions.merging.states import TOP, States
from nokv.client.versions.merging.view_matching import BASE, SOURCE, TARGET
from nokv.errors import InvalidArgument, PermissionDenied, ResultTooLarge
from nokv.types.commands import Exists
from nokv.types.merges import Aspect, Check

T = TypeVar("T")

_LISTED: Final = (b"", b"objects", b"objects/pack", b"refs", b"refs/heads")

_WATCHED: Final = (b"HEAD", b"index", b"packed-refs")
"""With their lock files, the entries on which the decision to follow depends."""


class GitMerge:
    """The repositories of one attempt to merge."""

    def __init__(self, tree: MergedTree, policy: Policy) -> None:
        """Take the plan that treats `.git` as ordinary files."""
        self.checks: list[Check] = []
        """The parts of the target on which following depends."""
        self.packs: list[Exists] = []
        """The added packs. Until refs name their objects, `git repack` may remove them."""
        self._states, self._policy, self._reading = tree.files.states, policy, Reading()
        self._places = Places(tree, policy, self._reading)
        self._commits: dict[Repository, Commits] = {}

    async def plan(self, planner: Callable[[States], Awaitable[MergedTree]]) -> MergedTree:
        """Return the plan to apply. Raises NotSupported or InvalidArgument, as `refusal`."""
        await self._places.find()
        folders = (folder for one in self._places.repositories for folder in one.folders)
        with suppress(PermissionDenied):  # together, these take fewer round trips
            await self._states.loader.each(
                product(folders, _LISTED), lambda at: at[0].entries(at[1])
            )
        for one in self._places.repositories:
            await self._read(one, partial(one.choose, self._states.loader.core.caller))
        tree = await planner(self._states.behind(self._places))
        while self._retreat(tree):
            tree = await planner(self._states.behind(self._places))
        if not self._policy.is_trusted and not tree.conflicts.found(resolved=False):
            for file in tree.files.all:
                self._guard(tree.files.states, file)
        for one in self._places.repositories:
            await self._read(one, partial(self._prepare, one))
        return tree

    async def _read(self, repository: Repository, work: Callable[[], T]) -> T:
        try:
            return await self._reading.run(work)
        except ValueError as error:
            raise refusal(repository.path, str(error), InvalidArgument) from None
        except ResultTooLarge as error:
            raise refusal(repository.path, error.message) from None

    def _retreat(self, tree: MergedTree) -> bool:
        """Choose a more careful way where the plan is not good. Return whether any has changed."""
        states, places = tree.files.states, self._places
        conflicts: dict[Repository, set[bytes]] = defaultdict(set)
        odd: set[Repository] = set()
        for file in tree.files.all:
            old, new, ours = (places.owners(states, file, side) for side in (BASE, SOURCE, TARGET))
            for repository, path in old | new | ours:
                if repository is not None and file.has_conflict:
                    conflicts[repository].add(path)
            crosses = len({repository for repository, _ in old | new}) > 1
            for repository, path in old | new:
                if repository is not None and self._is_odd(file, path, crosses=crosses):
                    is_passage = not repository.shows(path)
                    odd.update(places.submodules_of(repository) if is_passage else [repository])
        odd = {one for one in odd if one.way not in (Way.KEEP, Way.WHOLE)}
        for one in odd:
            one.give_up("the source has moved or linked its files, or changed their rights")
        return bool(odd or [one for one, paths in conflicts.items() if one.avoid_conflicts(paths)])

    def _is_odd(self, file: MergeFile, path: bytes, *, crosses: bool) -> bool:
        """Whether a change in `.git` is one that git does not make, and could bring anything."""
        base, source, _ = file.items
        if self._policy.is_trusted or source is None:
            return crosses and not path
        if not source.is_directory:
            is_shared = layout.is_object(path) and base is None  # by a local `git clone`
            is_linked = crosses or len(source.names) > 1
            return not is_file(source.node) or (is_linked and not is_shared)
        is_regranted = (
            base is not None and attributes_of(base)["mode"] != attributes_of(source)["mode"]
        )
        return crosses or source.is_view or is_regranted or path in _WATCHED

    def _guard(self, states: States, file: MergeFile) -> None:
        """Give a new repository its config. Refuse to remove one with `branch`."""
        for repository, path in self._places.owners(states, file, SOURCE):
            if repository and repository.way is Way.NEW and repository.sides:
                if not (file.exists or file.items[BASE]):
                    raise refusal(repository.path, "the target has something else there")
                if path == b"config" and file.exists:
                    file.text = harmless_part(repository.sides.source.config)[0]
        target = file.items[TARGET]
        for name in states.paths(TARGET, target) if target else ():
            is_removed = name[-1:] == (GIT,) and file.item.is_directory and not file.exists
            if is_removed and self._policy.mode == BRANCH:
                raise refusal(b"/".join(name), "the merge would remove it")

    def _prepare(self, repository: Repository) -> None:
        """Find the refs to add, and the checks. This blocks."""
        if repository.sides is not None and repository.transfer is not None:
            self._commits[repository] = Commits(repository, repository.sides, repository.transfer)
        if repository.way is Way.FOLLOW:
            found = repository.folders[TARGET].items([b"", b"refs", b"objects/pack", *_WATCHED])
            git = found.pop(b"")
            for name in (*_WATCHED, *(one + b".lock" for one in _WATCHED)):
                self.checks.append(Check(git.view, git.node.inode, name=name))
            for one in found.values():
                aspect = Aspect.TREE if one.is_directory else Aspect.DATA
                self.checks.append(Check(one.view, one.node.inode, int(aspect)))

    # ------------------------------------------------------------ the result

    async def reports(
        self, changes: tuple[Difference, ...], skipped: tuple[str, ...], top: str
    ) -> tuple[GitRepository, ...]:
        """Describe what happens to each repository. `top` is the path of the target."""

        def local(tree: bytes) -> Path | None:
            return local_tree(self._states.loader.core, f"{top}/{decode_name(tree)}")

        source, target = (
            PinnedFolder(self._reading, self._places.whole, side, self._states.item(side, TOP))
            for side in (SOURCE, TARGET)
        )
        stored = (*self._states.ignored.stored, *self._policy.left_out)
        ignored = Patterns((), [decode_name(one) for one in stored if one != UNFOLLOWED])
        files = WorkingFiles(source, target, changes, ignored, frozenset(skipped), local)
        found = [
            await self._read(one, partial(describe, one, self._commits.get(one), files))
            for one in self._places.repositories
        ]
        for path in (decode_name(b"/".join(one)) for one in self._places.omitted_pointers()):
            warning = f"{path} could lead git to other hooks and config, so it is left out"
            found.append(GitRepository(path, BRANCH, "it remains as it is", warnings=(warning,)))
        return tuple(filter(None, found))

    @property
    def leaves_behind(self) -> bool:
        """Whether the source has changes that a merge in the other direction must not reverse."""
        return bool(self._places.omitted_pointers()) or any(
            (one.way is Way.KEEP or layout.is_setting(path)) and not one.shows(path)
            for one in self._places.repositories
            for path in one.changes
        )

    # ------------------------------------------------------------ adding objects and refs

    def lacking(self) -> list[Repository]:
        """Return the repositories that need `add` before the merge."""
        return [
            repository
            for repository, one in self._commits.items()
            if repository.way is not Way.NEW
            and (one.transfer.ids or one.large_files or one.missing_refs())
        ]

    async def add(self, options: Options) -> None:
        """Write a pack, its index, and then the refs, so that git never misses an object."""
        for repository in self.lacking():
            with tempfile.TemporaryDirectory(prefix="nokv-merge-") as scratch:
                await self._read(repository, partial(self._add, repository, options, Path(scratch)))

    def _add(self, repository: Repository, options: Options, scratch: Path) -> None:
        commits, wait, file = self._commits[repository], self._reading.wait, scratch / "file"
        known = repository.folders[TARGET].items(_LISTED)
        git, like = known[b""], known[b"objects"].node
        directories = {path: one.at for path, one in known.items() if one.is_directory}
        writer = Writer(self._states.loader.core, options, like, directories)
        source = commits.sides.source.folder
        for path, contents in object_files(source, commits.large_files, commits.transfer, file):
            wait(writer.add(path, contents))
            if path.endswith(b".idx"):
                self.packs.append(Exists(replace(git.at, path=(*path.split(b"/"),))))
        if commits.transfer.ids and (changed := known.get(b"objects/pack")):
            self.checks = [one for one in self.checks if one.inode != changed.node.inode]
        for name, value in commits.missing_refs().items():
            wait(writer.add(name, value + b"\n"))
