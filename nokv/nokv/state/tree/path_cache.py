"""Remember the directories of the last path, so that an `Atomic` walks a deep one only once."""

from __future__ import annotations

from nokv.state.context import enter, load_dentry, need_inode, view_of
from nokv.state.store.pinned import Source
from nokv.state.tree.permissions import X, may
from nokv.types.values import At, Caller, FileType


class Trail:
    """The beginning of one caller's last path, as far as it led through plain directories.

    It is valid until a directory moves, disappears or gets other permissions.
    """

    def __init__(self) -> None:
        self._names: tuple[bytes, ...] = ()
        self._places: list[tuple[int, int]] = []
        """(view, inode) of the start, and of what each name led to."""

    def follow(self, source: Source, caller: Caller, at: At) -> list[tuple[int, int]]:
        """Return the start of an address and the directories after it, without the last name.

        The list ends early before anything but a directory on this shard, and before an error.
        """
        names, places = at.path[:-1], self._places
        if places[:1] != [(at.view, at.inode)]:
            self._names, places[:] = (), [(at.view, at.inode)]
        known = min(len(names), len(self._names))
        if names[:known] != self._names[:known]:
            known = next(i for i, name in enumerate(names) if name != self._names[i])
        del places[known + 1 :]
        for name in names[known:]:
            dentry = load_dentry(source, *places[-1], name)
            if dentry is None or dentry.file_type != FileType.DIRECTORY:
                break
            elsewhere = dentry.view is not None and view_of(source, dentry.view).shard
            if elsewhere or not may(need_inode(source, *places[-1]), caller, X):
                break
            places.append(enter(places[-1][0], dentry))
        self._names = names[: len(places) - 1]
        return places
