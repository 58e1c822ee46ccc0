"""Describe the merge of one repository, and warn of what a review of the files does not show."""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Callable, Collection, Iterator
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from dulwich.objects import Commit

from nokv.client.paths import decode_name
from nokv.client.versions.diff import Difference
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import describe_head, resolve
from nokv.client.versions.git.config import harmless_part, value_of
from nokv.client.versions.git.folder import Folder
from nokv.client.versions.git.objects import BLOB, Raw
from nokv.client.versions.merging.patterns import Patterns
from nokv.client.versions.merging.repositories.commits import Commits
from nokv.client.versions.merging.repositories.committing import MergedPaths
from nokv.client.versions.merging.repositories.policy import GIT
from nokv.client.versions.merging.repositories.repository import Repository, Way
from nokv.client.versions.merging.results import GitCommit, GitRepository
from nokv.client.versions.merging.view_matching import BASE, SOURCE, TARGET
from nokv.client.versions.trees import ancestors
from nokv.errors import PermissionDenied, ResultTooLarge, quoted

COMMITS_MAX: Final = 100
PATHS_MAX: Final = 5
"""Paths that a warning names."""

COMPARED_MAX: Final = 1000
COMPARED_BYTES_MAX: Final = 64 * 1024 * 1024
"""The working files that are compared with what is committed or staged."""


class WorkingFiles(NamedTuple):
    """The two directories of a merge, and what it does outside `.git`."""

    source: Folder
    target: Folder
    changes: tuple[Difference, ...]
    ignored: Patterns
    skipped: frozenset[str]
    local: Callable[[bytes], Path | None]
    """Returns where this machine shows a working tree of the target."""

    def omits(self, path: bytes) -> bool:
        """Return whether this merge or an earlier one leaves a file out."""
        is_skipped = not self.skipped.isdisjoint(ancestors(f"{decode_name(path)}/"))
        return is_skipped or self.ignored.covers(tuple(path.split(b"/")), is_directory=False)


def describe(
    repository: Repository, commits: Commits | None, files: WorkingFiles
) -> GitRepository | None:
    """Return the report, or None if only git's bookkeeping has changed. This blocks."""
    way, path = repository.way, decode_name(repository.path)
    brought, omitted = _settings(repository)
    warnings = [
        *naming("hooks and config of git arrive, and can run commands", brought),
        *naming("hooks and config of git are left out", omitted),
    ]
    if way is Way.NEW:
        warnings.append(f"the history in {path} is not reviewed")
    found = GitRepository(
        path, *_outcome(repository, commits), warnings=tuple(warnings), is_partial=bool(omitted)
    )
    if commits is None:
        is_quiet = way is Way.KEEP and not (repository.reason or warnings)
        is_gone = not repository.folders[TARGET].exists and repository.folders[BASE].exists
        return None if is_quiet or (is_gone and way is Way.WHOLE) else found
    found = _History(repository, commits, files).add_to(found)
    base, theirs, _ = commits.sides
    return found if found.warnings or found.refs or theirs.refs != base.refs else None


def _outcome(repository: Repository, commits: Commits | None) -> tuple[str, str]:
    way, because = repository.way, repository.reason and f", because {repository.reason}"
    if way is Way.FOLLOW and commits is not None:
        old, new = describe_head(commits.sides.target.refs), describe_head(commits.refs)
        move = f"HEAD remains {old}" if old == new else f"HEAD moves from {old} to {new}"
        return "followed", f"branches and index follow the source; {move}"
    if way is Way.KEEP:
        is_there = repository.folders[TARGET].exists
        what = "HEAD, branches and index remain as they are" if is_there else "it is left out"
        return "branch", what + because
    if way is Way.FILES:
        return "files", f"it is merged file by file{because}"
    if repository.folders[SOURCE].exists:
        return "new", "the repository is new"
    return "removed", "the repository is removed"


def _settings(repository: Repository) -> tuple[list[bytes], list[bytes]]:
    """Return the hooks and config that arrive, and those that do not."""
    has_both = all(repository.folders[side].exists for side in (SOURCE, TARGET))
    brought, omitted = list[bytes](), list[bytes]()
    for path, change in repository.changes.items():
        is_template = not has_both and (change.is_removed or path == b"info/exclude")
        if change.is_directory or is_template or not layout.is_setting(path):
            continue
        full = repository.path + b"/" + path
        if repository.way is Way.NEW and repository.sides and path == b"config":
            if not harmless_part(repository.sides.source.config)[1]:
                omitted.append(full)
        elif not repository.shows(path):
            omitted.append(full)
        elif not (change.is_removed or repository.policy.is_undo):
            brought.append(full)
    return brought, omitted


def naming(text: str, paths: Collection[bytes]) -> Iterator[str]:
    """Yield a warning with the first of some paths, if there are any."""
    if paths:
        names, more = b", ".join(sorted(paths)[:PATHS_MAX]), len(paths) - PATHS_MAX
        rest = f", and {more} more" if more > 0 else ""
        yield f"{text}: {decode_name(names)}{rest}"


class _History:
    """The part of a report that needs the commits."""

    def __init__(self, repository: Repository, commits: Commits, files: WorkingFiles) -> None:
        self._repository, self._commits = repository, commits
        self._source, self._files = files.source, files
        self._base, self._theirs, self._ours = commits.sides
        self._source_tree = self._tree(b"/".join(repository.paths[SOURCE] or ()))

    def add_to(self, found: GitRepository) -> GitRepository:
        names = (name.removeprefix(b"refs/remotes/").decode() for name in self._commits.kept)
        found, way = found._replace(refs=tuple(names)), self._repository.way
        if self._repository.policy.is_undo:
            return found
        arriving, behind, warnings = self._commits.arriving(), list[str](), list[str]()
        if way is not Way.FOLLOW and self._theirs.unfinished - self._base.unfinished:
            behind.append("an unfinished merge or rebase remains in the source")
        if way is Way.KEEP and self._theirs.is_damaged and not self._theirs.is_locked:
            behind.append("a damaged ref remains in the source")
        began, ours = self._base.refs, self._ours.refs
        if (
            way is Way.KEEP
            and arriving
            and self._commits.history.beyond([resolve(began)], [resolve(ours)])
        ):
            # `git merge -s ours` would record those commits as merged, without their files.
            warnings.append(
                f"these changes build on {describe_head(began)},"
                f" whose commits {describe_head(ours)} lacks"
            )
        try:
            if way is Way.KEEP:
                behind += naming("staged contents remain in the source", self._unlike(self._staged))
            elif way is Way.FOLLOW:
                text = "committed or staged contents may differ from the working files"
                warnings += naming(text, self._unlike(self._committed) | self._unlike(self._staged))
            text = "the commits contain paths that are left out, so squash them"
            warnings += naming(text, self._ignored_in(arriving))
        except (ValueError, ResultTooLarge, PermissionDenied) as error:
            behind.append(f"commits and index were not compared with the files: {error}")
        return found._replace(
            commits=tuple(shown_commit(*one) for one in islice(arriving.items(), COMMITS_MAX)),
            warnings=(*found.warnings, *behind, *warnings),
            next_steps=self._next_steps(found.refs, may_keep=not warnings),
            is_partial=found.is_partial or bool(behind),
        )

    def _next_steps(self, refs: tuple[str, ...], *, may_keep: bool) -> tuple[tuple[str, str], ...]:
        """Only the source's HEAD belongs to the merged files. Other branches need a real merge."""
        tree, head = self._tree(self._repository.path), resolve(self._theirs.refs)
        git = f"git -C {quoted(decode_name(tree))}" if tree else "git"
        own = [
            ref for ref, one in zip(refs, self._commits.kept.values(), strict=True) if one == head
        ]
        if not own or tree is None or self._repository.way is not Way.KEEP:
            return ()
        read, files = ("read the commits", f"{git} log -p ..{own[0]}"), self._files
        try:
            committed = [path for path in self._committed if not files.omits(tree + path)]
            paths = MergedPaths(
                tree, (files.source, files.target), self._commits.sides, files.local(tree)
            )
            stage, squash = paths.commands(git, files.changes, committed)
        except ValueError, ResultTooLarge, PermissionError:
            return read, ("choose the files to commit", f"{git} add -i && {git} commit")
        keep = [f"{git} merge -s ours --no-ff --no-commit {own[0]}", *stage, f"{git} commit"]
        ways = ("keep them", keep * may_keep), ("squash them", squash)
        return read, *((purpose, " && ".join(steps)) for purpose, steps in ways if steps)

    def _tree(self, git: bytes) -> bytes | None:
        """Return the path of the working tree with a final slash; None if it is not known."""
        *above, name = git.split(b"/")
        relative = b".." if name == GIT else value_of(self._ours.config, b"core", b"worktree")
        path = posixpath.normpath(posixpath.join(*above, name, relative)) + b"/"
        return path.removeprefix(b"./") if relative else None

    @cached_property
    def _committed(self) -> dict[bytes, bytes]:
        """The files that differ between the HEADs of base and source, with their new ids."""
        return self._commits.history.changes(resolve(self._base.refs), resolve(self._theirs.refs))

    @cached_property
    def _staged(self) -> dict[bytes, bytes]:
        """The files that the source has staged since the base, and not committed."""
        if self._theirs.has_index_file_of(self._base):
            return {}
        ids = self._theirs.index.staged_since(self._base.index)
        return dict(ids.items() - self._committed.items())

    def _unlike(self, ids: dict[bytes, bytes]) -> set[bytes]:
        """Return the paths whose working files are not known to have these ids."""
        tree, room = self._source_tree, COMPARED_BYTES_MAX
        wanted = {(tree or b"") + path: name for path, name in sorted(ids.items())}
        paths = [*wanted][: 0 if tree is None else COMPARED_MAX]
        nodes = {p: n for p, n in self._source.find(paths).items() if not stat.S_ISDIR(n.mode)}
        small = [path for path, node in nodes.items() if (room := room - node.size) >= 0]
        contents = self._source.read_many(small, COMPARED_BYTES_MAX)
        same = {path for path in paths if not wanted[path] and path not in nodes}
        for path in small:
            data = contents.get(path, nodes[path].target)
            forms = (Raw(BLOB, one) for one in (data, data.replace(b"\r\n", b"\n")))
            if any(one.id(self._theirs.form) == wanted[path] for one in forms):
                same.add(path)
        return wanted.keys() - same

    def _ignored_in(self, commits: dict[bytes, Commit]) -> set[bytes]:
        tree, paths = self._source_tree or b"", set[bytes]()
        for name, one in commits.items() if self._files.ignored or self._files.skipped else ():
            changes = self._commits.history.changes(next(iter(one.parents), b""), name)
            paths.update(tree + path for path in changes)
        return set(filter(self._files.omits, paths))


def shown_commit(name: bytes, one: Commit) -> GitCommit:
    """Return a commit as a report lists it."""
    author, subject = one.author or b"", (one.message or b"").partition(b"\n")[0]
    return GitCommit(
        name.decode(), *(it[:200].decode(errors="replace") for it in (author, subject))
    )
