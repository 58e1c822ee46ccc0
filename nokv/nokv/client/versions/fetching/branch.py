"""Choose the objects and the refs of a fetch.

The ref `nokv/NAME/work` leads to the copy's HEAD. If the copy has uncommitted files, the fetch adds
a commit with them, called a *wrap-up* here. The copy never gets a wrap-up. So once the owner has
merged or pushed one, the next fetch must continue it, although the copy's commits do not.
"""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from nokv.client.versions.fetching.stored_folder import Trees
from nokv.client.versions.fetching.uncommitted import Uncommitted
from nokv.client.versions.git import given_refs, layout
from nokv.client.versions.git.checkout import REFS_BYTES_MAX, resolve, tips_of
from nokv.client.versions.git.history import History
from nokv.client.versions.git.objects import COMMIT, Objects, Raw
from nokv.client.versions.git.transfer import Transfer
from nokv.client.versions.git.user_settings import UserSettings
from nokv.client.versions.merging.repositories.commits import kept_name, local_tips, plain_name
from nokv.client.versions.merging.repositories.following import Sides

_WRAP_UP: Final = b"Add the uncommitted work of copy %b\n\nNoKV-Copy: %d\n"
"""The message, by which later fetches know the wrap-ups of their own copy."""

_OWNERS_REFS: Final = (b"HEAD", b"refs/heads/", b"refs/remotes/")


class Copy(NamedTuple):
    """Identifies a private copy. A later one can have the same name."""

    name: str
    created_ns: int
    branch: str = ""
    """The branch that it has begun on, if that is its own."""


def work_ref(name: str) -> bytes:
    """Return the ref that the fetches of a copy set."""
    return b"%b/%b/work" % (layout.KEPT_REFS, plain_name(name.encode()))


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
        self.copy, self.sides, self.submodules = copy, sides, submodules
        self._author = settings.author
        self._message = _WRAP_UP % (plain_name(copy.name.encode()), copy.created_ns)

        source, target = sides.source, sides.target
        theirs, ours = Objects(source.folder, target.form), Objects(target.folder, target.form)
        self.transfer = Transfer(theirs, ours, target.shallow, strictly=True)
        self.history = History(self.transfer.parsed)
        self.head = resolve(source.refs)
        """The copy's commit; empty before the first one."""
        if self.head and not self.history.is_commit(self.head):
            raise ValueError("an object below its HEAD is missing or damaged")
        self.files = Uncommitted(trees, sides, settings, self.transfer)

        self.ref = work_ref(copy.name)
        self.old = resolve(target.refs, self.ref)
        """The result of the previous fetch; empty if there was none."""
        used, wrap_ups = self._used_wrap_ups()
        continued = [name for name in used if self._can_continue(name, wrap_ups)]
        self.is_rewritten = len(continued) < len(used)
        """The owner has used commits that the copy has left since."""
        self.tip = self._new_tip(self._working_tree(changed, continued), continued)
        self.kept = self._further_refs()
        """The name and the id of each further ref."""

    def _used_wrap_ups(self) -> tuple[list[bytes], set[bytes]]:
        """Return the newest wrap-ups that the owner has merged or pushed, and all of them.

        The new tip must continue the former, or a merge would keep what the copy has taken back.
        """
        refs = self.sides.target.refs
        fetched = [resolve(refs, name) for name in refs if name.startswith(self.ref)]
        not_in_copy = self.history.beyond(fetched, [self.head])
        wrap_ups = {name for name, commit in not_in_copy.items() if commit.message == self._message}
        owned = [
            resolve(refs, name)
            for name in refs
            if name.startswith(_OWNERS_REFS) and not layout.is_kept_ref(name)
        ]
        used = wrap_ups - self.history.beyond(wrap_ups, owned).keys()
        superseded = {parent for name in used for parent in not_in_copy[name].parents}
        return sorted(used - superseded), wrap_ups

    def _can_continue(self, wrap_up: bytes, wrap_ups: set[bytes]) -> bool:
        """Return whether the copy still has all of its own commits below a wrap-up.

        Otherwise a child with the copy's files would revert those that it has rewritten.
        """
        return self.history.beyond([wrap_up], [self.head]).keys() <= wrap_ups

    def _working_tree(self, changed: set[bytes], continued: list[bytes]) -> bytes:
        """Return the id of the tree that `git add -A` would make in the copy."""
        first = resolve(self.sides.base.refs)
        in_commits: set[bytes] = set()
        for tip in self.head, *continued:
            in_commits.update(self.history.changes(first, tip))
        committed = self.history.tree_of(self.head)
        return self.files.tree(committed, changed, in_commits, self.submodules)

    def _new_tip(self, tree: bytes, continued: list[bytes]) -> bytes:
        """Return a commit with this tree that has the copy's HEAD and those wrap-ups."""
        parents = list(continued)
        if self.head in self.history.beyond([self.head], continued):
            parents.insert(0, self.head)
        if len(parents) == 1 and self.history.tree_of(parents[0]) == tree:
            return parents[0]
        if self._is_wrap_up(self.old, tree, parents):  # so that a repeated fetch changes nothing
            return self.old
        return self._add_wrap_up(tree, parents)

    def _is_wrap_up(self, name: bytes, tree: bytes, parents: list[bytes]) -> bool:
        if (found := self.history.commit(name)) is None:
            return False
        _, commit = found
        return commit.tree == tree and commit.parents == parents and commit.message == self._message

    def _add_wrap_up(self, tree: bytes, parents: list[bytes]) -> bytes:
        # Walks by date go wrong if a commit is older than its parents.
        when_s = int(time.time())
        for _, parent in filter(None, map(self.history.commit, parents)):
            when_s = max(when_s, parent.commit_time)
        who = b"%b %d %b" % (self._author, when_s, time.strftime("%z").encode())
        lines = [b"tree " + tree]
        lines += [b"parent " + parent for parent in parents]
        lines += [b"author " + who, b"committer " + who, b"", self._message]
        return self.transfer.add(Raw(COMMIT, b"\n".join(lines)))

    def _further_refs(self) -> dict[bytes, bytes]:
        """Return refs for the previous tip, and for the copy's branches, tags and stashes.

        Only those are needed that the new tip does not keep, and that the owner has not given.
        """
        base, source, target = self.sides
        given = given_refs.decode(source.folder.read(given_refs.FILE, REFS_BYTES_MAX))
        inherited = tips_of(base.refs, base.stashes) | set(given.items())
        tips = local_tips(tips_of(source.refs, source.stashes) - inherited)
        if self.old:
            tips.add((b"work", self.old))
        values = [value for _, value in tips]
        if self.transfer.missing(values):
            raise ValueError("an object below one of its refs is missing or damaged")
        unreachable = self.history.beyond(values, [self.tip])
        prefix, kept = self.ref.removesuffix(b"work"), {}
        for name, value in sorted(tips):
            is_tag_object = not self.history.is_commit(value)  # no commit keeps it
            if value in unreachable or is_tag_object:
                kept[kept_name(prefix, name, value, target.refs)] = value
        return kept
