"""List a local checkout, and refuse one whose copy would be unsafe or of no use. It blocks."""

from __future__ import annotations

import os
import stat
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeAlias

from nokv.errors import (
    InvalidArgument,
    NotPermitted,
    NotSupported,
    PermissionDenied,
    ResultTooLarge,
    quoted,
)
from nokv.progress import report_step
from nokv.settings.default_cluster import default_folder
from nokv.types import display

BYTES_MAX: Final = 5 * 1024**3
ENTRIES_MAX: Final = 1_000_000
GIT: Final = b".git"

Stamp: TypeAlias = tuple[int, int, int, int, int]
"""Mode, size, mtime, ctime and inode. A directory has only its mode."""
MODE, SIZE, MTIME, CTIME = range(4)

_UNFETCHABLE: Final = {
    "objects/pack/*.promisor": "is a partial clone",
    "objects/info/alternates": "borrows objects from another repository",
    "commondir": "is a linked worktree",
    "reftable": "has its refs in a reftable",
}


def stamp_of(found: os.stat_result) -> Stamp:
    """Return the values that show a change of a file or link."""
    return found.st_mode, found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino


def check_checkout(top: Path) -> None:
    """Raise unless a real path is a checkout that can be copied, and fetched into afterwards."""
    git, shown = top / ".git", str(top)
    with suppress(RuntimeError):  # a user without a home
        for folder, what in (Path.home(), "your home"), (default_folder(), "your cluster"):
            if os.access(folder, os.F_OK) and folder.resolve().is_relative_to(top):
                hint = "start in a project that has a repository of its own"
                raise NotPermitted("the checkout {} contains {}", shown, what, hint=hint)
    if git.is_file():
        hint = "start in the main checkout; the command can switch the branch in its copy"
        raise NotSupported("{} is a linked worktree or a submodule", shown, hint=hint)
    if not (git / "HEAD").is_file():
        raise InvalidArgument("{} is not the top of a git checkout", shown)
    if os.geteuid() not in (0, owner := git.stat().st_uid):
        raise NotPermitted("{} belongs to uid {}", shown, owner, hint="make a clone of your own")
    reasons = [text for pattern, text in _UNFETCHABLE.items() if any(git.glob(pattern))]
    if any((git / name).is_symlink() for name in ("", "HEAD", "objects", "refs", "packed-refs")):
        reasons.append("reaches its repository through a symbolic link")
    if reasons:
        message = "{} {}, so the work of a copy could not be fetched"
        raise NotSupported(message, shown, reasons[0], hint="use a plain git clone")


def has_changed_since(top: str, wall_ns: int) -> bool:
    """Return whether a working file was written, added or removed after a time."""
    for directory, folders, files in os.walk(top):
        folders[:] = [one for one in folders if one != ".git"]
        for name in ".", *files:
            with suppress(OSError):
                if os.lstat(f"{directory}/{name}").st_ctime_ns > wall_ns:
                    return True
    return False


class Scanner:
    """Lists the checkout at `top`, without the paths in `exclude`, which are relative to it."""

    def __init__(self, top: str | os.PathLike[str], exclude: Iterable[str], max_bytes: int) -> None:
        self.top: Final = Path(top).resolve()
        self.excluded: Final = {self._relative(one) for one in exclude}
        self._max_bytes = max_bytes

    def _relative(self, text: str) -> bytes:
        given = Path(os.path.normpath(self.top / text))
        path = given.parent.resolve() / given.name
        if self.top not in path.parents or path.is_relative_to(self.top / ".git"):
            raise InvalidArgument("cannot exclude {}: it is not among the working files", text)
        if not os.path.lexists(path):  # a typing error would upload a secret
            hint = "give a path without wildcards"
            raise InvalidArgument("cannot exclude {}: it does not exist", text, hint=hint)
        return bytes(path.relative_to(self.top))

    def repository(self) -> dict[bytes, Stamp]:
        """Return the entries below `.git`, parents first."""
        return self._walk(GIT + b"/")

    def whole(self, repository: dict[bytes, Stamp]) -> dict[bytes, Stamp]:
        """Add the other entries to those. Raises ResultTooLarge."""
        found = self._chosen(self._walk(b"") | repository)
        if (total := sum([one[SIZE] for one in found.values()])) > self._max_bytes:
            sizes = f"{display.size(total)}, which is over {display.size(self._max_bytes)}"
            raise self._too_large(sizes, found, by_size=True)
        return found

    def _chosen(self, found: dict[bytes, Stamp]) -> dict[bytes, Stamp]:
        """Return the entries of the copy, given those of the checkout."""
        return found

    def source(self, path: bytes) -> bytes:
        """Return the local file that has the contents of a listed path."""
        return bytes(self.top) + b"/" + path

    def _walk(self, start: bytes) -> dict[bytes, Stamp]:
        found: dict[bytes, Stamp] = {}
        waiting, top = [start], bytes(self.top) + b"/"
        for prefix in waiting:  # the loop extends this list
            try:
                waiting += self._list(top, prefix, found)
            except FileNotFoundError, NotADirectoryError:
                if prefix == start:
                    raise
            except PermissionError:
                raise self.unreadable(prefix) from None
            if len(found) > ENTRIES_MAX:
                raise self._too_large(f"over {ENTRIES_MAX:,} files", found, by_size=False)
            report_step(f"listing the checkout: {len(found):,}")
        return found

    def _list(self, top: bytes, prefix: bytes, found: dict[bytes, Stamp]) -> list[bytes]:
        """Add the entries of a directory, and return the prefixes of those to list next."""
        below, is_git = [], b"/.git/" in b"/" + prefix
        for name in os.listdir(top + prefix):  # noqa: PTH208 - bytes
            path = prefix + name
            # No git would ever remove such a lock from the copy.
            if path in self.excluded or (is_git and name.endswith(b".lock")):
                continue
            try:
                one = os.lstat(top + path)
            except FileNotFoundError:
                continue
            if stat.S_ISREG(one.st_mode) or stat.S_ISLNK(one.st_mode):
                found[path] = stamp_of(one)
            elif stat.S_ISDIR(one.st_mode):
                found[path] = one.st_mode, 0, 0, 0, 0
                if path != GIT:
                    below.append(path + b"/")
        return below

    def unreadable(self, path: bytes) -> PermissionDenied:
        """Return the error for an entry that the user may not read."""
        shown = str(self.top / os.fsdecode(path))
        hint = f"leave it out: --exclude {quoted(shown)}"
        return PermissionDenied("cannot read {}", shown, hint=hint)

    def _too_large(self, what: str, found: dict[bytes, Stamp], *, by_size: bool) -> ResultTooLarge:
        sums = Counter[str]()
        for path, stamp in found.items():
            sums[os.fsdecode(path.partition(b"/")[0])] += stamp[SIZE] if by_size else 1
        largest = sums.most_common(5)
        names = ", ".join(f"{name} ({display.size(n) if by_size else n})" for name, n in largest)
        first = next((name for name, _ in largest if name != ".git"), "PATH")
        hint = (
            f"leave out what the command does not need: --exclude {quoted(str(self.top / first))}"
        )
        hint += "; or raise --max-size" * by_size
        return ResultTooLarge("the checkout has {}; the largest are {}", what, names, hint=hint)
