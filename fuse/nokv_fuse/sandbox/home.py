"""The folder of `--home`, seen from outside. Confined commands write it, so no link is followed."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from nokv.errors import UsageError

FILE_BYTES_MAX: Final = 1024 * 1024
_FILE: Final = os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK


class KeptHome:
    """Prepares the folder for a sandbox. Its methods take relative paths.

    They raise UsageError if a link or another kind of entry is in the way.
    """

    def __init__(self, folder: Path) -> None:
        self.folder: Final = folder

    @contextmanager
    def _opened(self, path: Path) -> Iterator[int]:
        """Create a directory with its parents, and yield its descriptor."""
        with ExitStack() as opened:
            fd, here = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY), self.folder
            opened.callback(os.close, fd)
            for name in path.parts:
                here /= name
                with suppress(FileExistsError):
                    os.mkdir(name, 0o700, dir_fd=fd)
                try:
                    fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
                except NotADirectoryError:
                    raise _in_the_way(here) from None
                opened.callback(os.close, fd)
            yield fd

    def make_directory(self, path: Path) -> None:
        """Create a mount point for a directory."""
        with self._opened(path):
            pass

    def make_file(self, path: Path) -> None:
        """Create a mount point for a file."""
        with self._opened(path.parent) as fd:
            with suppress(FileExistsError):
                os.close(os.open(path.name, _FILE | os.O_EXCL, 0o600, dir_fd=fd))
            if not stat.S_ISREG(os.lstat(path.name, dir_fd=fd).st_mode):
                raise _in_the_way(self.folder / path)

    def make_link(self, path: Path, target: str) -> None:
        """Create a granted link. It replaces an earlier one, or an unused mount point."""
        with self._opened(path.parent) as fd:
            with suppress(FileNotFoundError):
                found = os.lstat(path.name, dir_fd=fd)
                if stat.S_ISLNK(found.st_mode):
                    if os.readlink(path.name, dir_fd=fd) == target:
                        return
                elif found.st_size or not stat.S_ISREG(found.st_mode):
                    raise _in_the_way(self.folder / path)
                os.unlink(path.name, dir_fd=fd)
            with suppress(FileExistsError):  # another sandbox starts at the same time
                os.symlink(target, path.name, dir_fd=fd)

    def prepend(self, path: Path, text: bytes) -> None:
        """Let a small file begin with a text, unless it contains that already."""
        self.make_file(path)
        with self._opened(path.parent) as fd:
            file = os.open(path.name, _FILE | os.O_RDWR, 0o600, dir_fd=fd)
        with open(file, "r+b") as opened:
            old = opened.read(FILE_BYTES_MAX)
            if text not in old and len(old) < FILE_BYTES_MAX:
                opened.seek(0)
                opened.write(text + old)

    def names(self, path: Path) -> list[str]:
        """Return the entries of a directory."""
        with self._opened(path) as fd:
            return os.listdir(fd)  # noqa: PTH208 - a descriptor

    def remove(self, path: Path) -> None:
        """Remove a directory, as far as its modes allow."""
        with self._opened(path.parent) as fd:
            shutil.rmtree(path.name, ignore_errors=True, dir_fd=fd)


def _in_the_way(path: Path) -> UsageError:
    what = "a symbolic link" if path.is_symlink() else "another kind of file"
    message = f"the sandbox needs {path} in its home, but that is {what}"
    return UsageError(message, hint="move it away; a confined command may have put it there")
