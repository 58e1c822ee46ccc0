"""One repository in a merge: which of its files the merge compares."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from nokv.client.paths import Components
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import Checkout
from nokv.client.versions.git.folder import is_file
from nokv.client.versions.git.objects import Objects
from nokv.client.versions.git.transfer import Transfer
from nokv.client.versions.merging.repositories.flaws import flaw
from nokv.client.versions.merging.repositories.following import Sides, unsupported_format
from nokv.client.versions.merging.repositories.policy import AUTO, BRANCH, FILES, Policy, refusal
from nokv.client.versions.merging.repositories.reading import PinnedFolder
from nokv.client.versions.merging.repositories.writing import may_add
from nokv.client.versions.merging.view_matching import BASE, SOURCE, TARGET
from nokv.errors import PermissionDenied, ResultTooLarge
from nokv.types.values import Caller

CHECKED_BYTES_MAX: Final = 16 * 1024 * 1024
"""The objects of a larger new repository are not read. They cannot harm an existing one."""


class Way(Enum):
    """The ways to merge a repository."""

    KEEP = auto()
    """The target only gets objects, and refs that keep them."""
    FOLLOW = auto()
    """HEAD, refs and index are merged too."""
    FILES = auto()
    """It is not parsed. Its files are merged, except that no object is removed or replaced."""
    NEW = auto()
    """It arrives without hooks, and with a generated config."""
    WHOLE = auto()
    """It arrives, moves or disappears like any directory."""


class Change(NamedTuple):
    """A path in `.git` at which base and source differ."""

    is_removed: bool
    is_directory: bool
    is_in_target: bool
    is_rewritten: bool
    """More than its attributes differ."""


class Repository:
    """A `.git` directory, or that of a submodule. Its paths are relative, with slashes."""

    def __init__(
        self, policy: Policy, paths: list[Components | None], folders: list[PinnedFolder]
    ) -> None:
        """Take its path in the merged directory, and its files, for each side."""
        self.policy, self.paths, self.folders = policy, paths, folders
        moved = paths[SOURCE] if paths[SOURCE] != paths[BASE] else None
        self.path = b"/".join(moved or paths[TARGET] or paths[BASE] or ())
        """Its path after the merge."""
        self.changes: dict[bytes, Change] = {}
        self.way = Way.KEEP
        self.reason = ""
        """Why the target does not follow."""
        self.sides: Sides | None = None
        self.transfer: Transfer | None = None
        self._skipped: set[bytes] = set()
        """Top entries that remain as the target has them."""
        self._is_index_stale = False
        """Whether the target has at most refreshed its index, so that the source's wins."""

    def shows(self, path: bytes) -> bool:
        """Return whether the merge compares a path."""
        way, is_trusted, top = self.way, self.policy.is_trusted, path.partition(b"/")[0]
        if way is Way.WHOLE or top in self._skipped or layout.is_lock(path):
            return way is Way.WHOLE
        if way is Way.KEEP:
            is_reverted = is_trusted and self.policy.is_undo and self.sides is not None
            return is_reverted and top in (b"", b"hooks", b"config", b"info")
        if layout.is_store(path):
            return self._shows_object(path)
        if way is Way.NEW and (path == b"config" or top == b"refs"):
            return True
        if layout.is_kept_ref(path):
            return way is Way.FILES
        is_state = layout.is_checkout(path) or (way != Way.FOLLOW and layout.is_other_state(path))
        return is_trusted or is_state or not path

    def _shows_object(self, path: bytes) -> bool:
        change, is_trusted = self.changes.get(path), self.policy.is_trusted
        if self.way is Way.FOLLOW and not is_trusted:
            return False
        if change is None or (change.is_in_target and not change.is_rewritten):
            return is_trusted or layout.is_object(path)
        if self.way is Way.FOLLOW and path.startswith(b"objects"):
            return False
        is_new = not change.is_removed and (change.is_directory or not change.is_in_target)
        return is_new if layout.is_object(path) else is_trusted and layout.is_setting(path)

    def source_wins(self, path: bytes) -> bool:
        """Return whether a conflict at a path is only git's bookkeeping."""
        is_index = self._is_index_stale and layout.is_index(path)
        return is_index or (self.way in (Way.FOLLOW, Way.FILES) and layout.is_object(path))

    # ------------------------------------------------------------ choosing the way

    def choose(self, caller: Caller) -> None:
        """Read the three sides, and choose the best way that may work. This blocks."""
        policy, (base, source, target) = self.policy, (one.exists for one in self.folders)
        if not (source and target):
            is_with_tree = policy.mode != BRANCH and self.paths[SOURCE] is None
            if policy.is_trusted or is_with_tree:
                self.way = Way.WHOLE
            elif source:
                self._choose_new()
            elif base and target:
                self.reason = "the source has removed it"
        elif self.changes:
            try:
                self._choose_for_both(caller)
            except (ResultTooLarge, PermissionDenied) as error:
                self._choose_unparsed(error.message, may_merge=policy.is_trusted)

    def _choose_new(self) -> None:
        self.sides = Sides(*map(Checkout, self.folders))
        source = self.sides.source
        if not (source.is_repository and is_file(source.entries.get(b"config"))):
            self.sides, self.reason = None, "it is not a repository"
            return
        if source.has_alternates:
            raise refusal(self.path, "it borrows objects from another one")
        self.way = Way.NEW
        if source.entries[b"objects"].size <= CHECKED_BYTES_MAX and not source.is_partial_clone:
            self.transfer = self._transfer(source, strictly=False)
        if reason := self._flaw(self.sides):
            raise ValueError(reason)

    def _choose_for_both(self, caller: Caller) -> None:
        policy, source = self.policy, Checkout(self.folders[SOURCE])
        try:
            base, target = (Checkout(self.folders[side]) for side in (BASE, TARGET))
            self._is_index_stale = policy.mode == AUTO and target.has_index_of(base)
        except ValueError as error:  # the source may have repaired it
            self._choose_unparsed(str(error), may_merge=policy.is_trusted)
            return
        sides = Sides(base, source, target)
        if policy.is_undo and source.shallow < base.shallow:  # these commits remain
            self._skipped.add(b"shallow")
        reason = sides.unsupported(is_trusted=policy.is_trusted)
        if not (reason or may_add(target.folder, caller)):
            reason = "you may not add objects to it"
        if reason or policy.mode == FILES:
            # An untrusted source must not be able to switch off the check of its objects.
            is_wanted = policy.is_trusted or policy.mode == FILES or unsupported_format(target)
            found = self._flaw(sides)
            self._choose_unparsed(found or reason, may_merge=bool(is_wanted) and not found)
            return
        self.sides, self.transfer = sides, self._transfer(source, strictly=not policy.is_trusted)
        if policy.mode == AUTO:
            self.way = Way.FOLLOW
            if reason := self._flaw(sides) or sides.obstacle(
                self.shows, is_trusted=policy.is_trusted
            ):
                self.way, self.reason = Way.KEEP, reason
            elif not (target.has_index_file_of(base) or sides.moves_checkout()):
                self._skipped |= set(filter(layout.is_index, self.changes)) | {b"index"}

    def _flaw(self, sides: Sides) -> str:
        if self.policy.is_trusted:
            return ""
        found = sides.source.folder.find(
            one for one in self.changes if one.startswith((b"refs", b"logs"))
        )
        files = (path for path, node in found.items() if is_file(node) and not layout.is_lock(path))
        return flaw(sides, sorted(files), self.transfer)

    def _transfer(self, source: Checkout, *, strictly: bool) -> Transfer:
        theirs, ours = (Objects(self.folders[side], source.form) for side in (SOURCE, TARGET))
        return Transfer(theirs, ours, source.shallow, strictly=strictly)

    def _choose_unparsed(self, reason: str, *, may_merge: bool) -> None:
        policy, self.reason = self.policy, reason
        self.way, self.sides, self.transfer = Way.KEEP, None, None
        if may_merge and policy.mode != BRANCH:
            self.way = Way.FILES
        elif not (policy.is_undo or policy.is_update) and any(map(layout.is_history, self.changes)):
            raise refusal(self.path, reason)

    # ------------------------------------------------------------ if the way does not work

    def avoid_conflicts(self, paths: set[bytes]) -> bool:
        """Compare less, so that these paths do not conflict. Return False if they must."""
        tops = {path.partition(b"/")[0] for path in paths} - self._skipped
        is_needed = any(not one or layout.is_checkout(one) or layout.is_work(one) for one in tops)
        if self.way in (Way.FOLLOW, Way.KEEP) and tops and not is_needed:
            self._skipped |= tops
            return True
        if self.way in (Way.FOLLOW, Way.NEW) or (self.policy.is_undo and self.way != Way.KEEP):
            self.give_up("both sides have changed it")
            return True
        return False

    def give_up(self, reason: str) -> None:
        """Keep the target's state. Raises NotSupported if that would lose the source's commits."""
        if self.way is not Way.FOLLOW and not self.policy.is_undo:
            raise refusal(self.path, reason)
        self.way, self.reason = Way.KEEP, reason
