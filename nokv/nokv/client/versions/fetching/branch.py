"""Choose the objects and the refs of a fetch, and describe them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from dulwich.objects import Commit

from nokv.client.versions.fetching.result import Fetched
from nokv.client.versions.fetching.stored_folder import Trees
from nokv.client.versions.fetching.uncommitted import Uncommitted
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import resolve, tips_of
from nokv.client.versions.git.history import History
from nokv.client.versions.git.objects import COMMIT, Objects, Raw
from nokv.client.versions.git.transfer import Transfer
from nokv.client.versions.git.user_settings import UserSettings
from nokv.client.versions.merging.repositories.commits import kept_name, local_tips, plain_name
from nokv.client.versions.merging.repositories.following import Sides
from nokv.client.versions.merging.repositories.report import COMMITS_MAX, naming, shown_commit
from nokv.errors import quoted

_TRUNKS = b"refs/heads/main", b"refs/heads/master"
_MESSAGE = b"Add the uncommitted work of copy %b\n\nNoKV-Copy: %d\n"


class Copy(NamedTuple):
    """Identifies a private copy. A later one can have the same name."""

    name: str
    created_ns: int


class Branch:
    """Blocks while it reads. Raises ValueError for damage, and ResultTooLarge.

    Args:
        copy: the commits of its fetches name it.
        trees: the copy when it began, the copy now, and the original.
        sides: their repositories.
        changed: the paths at and below which the first two may differ.
        submodules: the new tips of those that were fetched by themselves; empty if unchanged.
        settings: those of the owner in the original.
    """

    def __init__(
        self,
        copy: Copy,
        trees: Trees,
        sides: Sides,
        changed: set[bytes],
        submodules: dict[bytes, bytes],
        settings: UserSettings,
    ) -> None:
        self._sides, self._submodules = sides, submodules
        self._label = plain_name(copy.name.encode())
        self._message = _MESSAGE % (self._label, copy.created_ns)
        _, source, target = sides
        theirs, ours = (Objects(one.folder, target.form) for one in (source, target))
        self.transfer = Transfer(theirs, ours, target.shallow, strictly=True)
        self._history, self._settings = History(self.transfer.parsed), settings
        self._head = resolve(source.refs)
        if self._head and (self._history.commit(self._head) or (b"",))[0] != self._head:
            raise ValueError("an object below its HEAD is missing or damaged")
        self._files = Uncommitted(trees, sides, self._settings, self.transfer)
        self.ref = b"%b/%b/work" % (layout.KEPT_REFS, self._label)
        self.old = resolve(target.refs, self.ref)
        self._continued, self._is_rewritten = self._used_commits()
        self.tip = self._with_uncommitted(changed)
        self.kept = self._keep()
        """The name and the id of each further ref."""

    def _used_commits(self) -> tuple[list[bytes], bool]:
        """Return the newest commits of earlier fetches that the owner has merged or pushed.

        The new tip must continue them, or a merge would keep what the copy has taken back since.
        It cannot continue one whose parent the copy has rewritten, because that would revert the
        parent. The second result is whether such a commit exists.
        """
        refs, history = self._sides.target.refs, self._history
        tips = (resolve(refs, one) for one in refs if one.startswith(self.ref))
        earlier = history.beyond(tips, [self._head])
        made = {name for name, one in earlier.items() if one.message == self._message}
        owned = (one for one in refs if one.startswith((b"HEAD", b"refs/heads/", b"refs/remotes/")))
        known = (resolve(refs, one) for one in owned if not one.startswith(layout.KEPT_REFS + b"/"))
        used = made - history.beyond(made, known).keys()
        used -= {parent for name in used for parent in earlier[name].parents}
        continued = [one for one in used if history.beyond([one], [self._head]).keys() <= made]
        return sorted(continued), len(continued) < len(used)

    def _with_uncommitted(self, changed: set[bytes]) -> bytes:
        history, first = self._history, resolve(self._sides.base.refs)
        tips = self._head, *self._continued
        committed = {path for one in tips for path in history.changes(first, one)}
        head = history.commit(self._head)
        tree = self._files.tree(head[1].tree if head else b"", changed, committed, self._submodules)
        is_new = self._head in history.beyond([self._head], self._continued)
        parents = [self._head] * is_new + self._continued
        commits = [one for _, one in filter(None, map(history.commit, parents))]
        if [one.tree for one in commits] == [tree]:
            return parents[0]
        old = history.commit(self.old)
        if old and (old[1].tree, old[1].parents, old[1].message) == (tree, parents, self._message):
            return self.old
        when = max([int(time.time()), *(one.commit_time for one in commits)])
        who = b"%b %d %b" % (self._settings.author, when, time.strftime("%z").encode())
        lines = [b"tree " + tree, *(b"parent " + one for one in parents)]
        lines += [b"author " + who, b"committer " + who, b"", self._message]
        return self.transfer.add(Raw(COMMIT, b"\n".join(lines)))

    def _keep(self) -> dict[bytes, bytes]:
        old, theirs, _ = (tips_of(one.refs, one.stashes) for one in self._sides)
        tips = sorted(local_tips(theirs - old) | ({(b"work", self.old)} if self.old else set()))
        if self.transfer.missing(value for _, value in tips):
            raise ValueError("an object below one of its refs is missing or damaged")
        lost = self._history.beyond((value for _, value in tips), [self.tip])
        prefix = self.ref.removesuffix(b"work")
        return {
            kept_name(prefix, name, value, self._sides.target.refs): value
            for name, value in tips
            if value in lost
            or (self._history.commit(value) or (b"",))[0] != value  # or it is a tag
        }

    def report(self) -> Fetched:
        """Describe the branch."""
        target = self._sides.target
        ref, *kept = (one.removeprefix(b"refs/remotes/").decode() for one in (self.ref, *self.kept))
        commits = self._history.beyond([self.tip], [resolve(target.refs)])
        remotes = [
            one[-1].decode(errors="replace")
            for one in target.config.sections()
            if one[0] == b"remote"
        ]
        remote = quoted(remotes[0]) if len(remotes) == 1 else "origin"
        # Unreviewed work must not land on one of the owner's branches.
        is_taken = b"refs/heads/" + self._label in (*target.refs, *_TRUNKS)
        branch = "nokv/" * is_taken + self._label.decode()
        steps = (
            ("read it", f"git log -p ..{ref}"),
            ("merge it", f"git merge {ref}"),
            ("push it", f"git push {remote} {ref}:refs/heads/{branch}"),
        )
        return Fetched(
            ref,
            self.tip.decode(),
            self.tip != self._head,
            tuple(shown_commit(*one) for one in islice(commits.items(), COMMITS_MAX)),
            tuple(kept),
            tuple(self._warnings(commits)),
            steps * bool(commits),
        )

    def _warnings(self, commits: dict[bytes, Commit]) -> Iterator[str]:
        added: set[bytes] = set()
        for name, one in commits.items():
            changes = self._history.changes(next(iter(one.parents), b""), name)
            added.update(path for path, value in changes.items() if value)
        text = "the commits add paths that you ignore, and git merge would overwrite yours"
        yield from naming(text, [*filter(self._files.is_ignored, added)])
        submodules = {one + b"/" for one in self._submodules}
        for reason, paths in self._files.left_out.items():
            yield from naming(f"changes remain in the copy, because {reason}", paths - submodules)
        if self._is_rewritten:
            yield (
                "the copy has left commits that you have merged or pushed,"
                " so git merge keeps their changes"
            )
        if self._sides.source.unfinished:
            yield "the copy is within a merge or rebase, so files may have conflict markers"
