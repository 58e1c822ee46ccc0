"""List a checkout as a new worktree would have it, but with its ignored files.

Git writes the files that differ into a scratch folder, so the checkout remains as it is, and its
uncommitted work is not uploaded.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.client.versions.checkouts.scan import GIT, MODE, SIZE, Scanner, Stamp, stamp_of
from nokv.client.versions.git import given_refs, layout
from nokv.client.versions.git.own_repository import OwnRepository
from nokv.errors import NotSupported

_OWNERS_WORK: Final = layout.UNFINISHED | {
    *(b"MERGE_MSG", b"MERGE_MODE", b"MERGE_AUTOSTASH", b"SQUASH_MSG", b"AUTO_MERGE"),
    *(b"REBASE_HEAD", b"ORIG_HEAD", b"BISECT_LOG", b"BISECT_START", b"logs/HEAD", b"worktrees"),
}
"""The parts of `.git` that belong to the owner's working trees."""

_SUBMODULE: Final = b"160000"
_SKIPPED: Final = b"Ss"
"""The tags of `ls-files -v` for files that a sparse checkout omits."""

_FOLDER: Final[Stamp] = (stat.S_IFDIR | 0o755, 0, 0, 0, 0)


class CommittedScanner(Scanner):
    """Lists the checkout at its HEAD, on the new branch `branch`. `scratch` is an empty folder."""

    def __init__(
        self,
        top: str | os.PathLike[str],
        exclude: Iterable[str],
        max_bytes: int,
        branch: str,
        scratch: Path,
    ) -> None:
        super().__init__(top, exclude, max_bytes)
        self._ref, self._scratch = os.fsencode(f"refs/heads/{branch}"), scratch
        self._dropped: set[bytes] = set()
        self._replaced: dict[bytes, bytes] = {}
        """The scratch files, by their paths in the copy."""

    def repository(self) -> dict[bytes, Stamp]:
        """See `Scanner`. Git touches a shared index whenever it reads it, but never changes it."""
        found = super().repository()
        for path, stamp in found.items():
            if b"/sharedindex." in path:
                found[path] = stamp[MODE], stamp[SIZE], 0, 0, 0
        return found

    def source(self, path: bytes) -> bytes:
        """See `Scanner`."""
        return self._replaced.get(path) or super().source(path)

    def _chosen(self, found: dict[bytes, Stamp]) -> dict[bytes, Stamp]:
        self._dropped, self._replaced = set(), {}
        own = OwnRepository(self.top)
        head, refs = own.head(), own.refs()
        self._reset(b"", GIT, head, found)
        self._write(GIT + b"/HEAD", b"ref: %b\n" % self._ref)
        if head:
            self._write(GIT + b"/" + self._ref, head + b"\n")
        given = given_refs.to_give(refs, self._ref.removeprefix(b"refs/heads/"))
        self._write(GIT + b"/" + given_refs.FILE, given_refs.encode(given))
        return self._overlaid(found)

    def _reset(self, prefix: bytes, git: bytes, commit: bytes, found: dict[bytes, Stamp]) -> None:
        """Plan `git reset --hard; git clean -d` for the working tree at `prefix`."""
        folder = Path(tempfile.mkdtemp(dir=self._scratch))
        with suppress(FileNotFoundError):  # its times spare git from reading the clean files
            shutil.copy2(self.top / os.fsdecode(git) / "index", folder / "index")
        own = OwnRepository(self.top / os.fsdecode(prefix), folder / "index")
        own.run("read-tree", *(("--reset", commit) if commit else ("--empty",)))
        modified, wrong, submodules = set(own.paths("ls-files", "--modified")), [], {}
        for line in own.paths("ls-files", "-v", "--stage"):
            fields, _, path = line.partition(b"\t")
            tag, mode, name, _ = fields.split()
            if mode == _SUBMODULE:
                submodules[prefix + path] = name
            elif path in modified or (prefix + path not in found and tag not in _SKIPPED):
                wrong.append(path)
        files = bytes(folder) + b"/files/"
        own.run("checkout-index", b"--prefix=" + files, "-z", "--stdin", given=b"\0".join(wrong))
        self._replaced |= {prefix + path: files + path for path in wrong}
        self._replaced[git + b"/index"] = bytes(folder / "index")
        untracked = own.paths("ls-files", "--others", "--exclude-standard")
        self._dropped |= {prefix + path.rstrip(b"/") for path in untracked}
        self._dropped |= {git + b"/" + name for name in _OWNERS_WORK}
        if any(path.endswith(b".gitignore") for path in (*wrong, *untracked)):
            self._keep_ignoring(own, git)
        for path, name in submodules.items():
            if path + b"/" + GIT in found:
                self._reset_submodule(path, name, found)

    def _reset_submodule(self, path: bytes, commit: bytes, found: dict[bytes, Stamp]) -> None:
        own = OwnRepository(self.top / os.fsdecode(path))
        # It remains as it is if it lacks the commit, or if its repository lies elsewhere.
        with suppress(NotSupported, ValueError):
            git = Path(os.fsdecode(own.run("rev-parse", "--absolute-git-dir").rstrip(b"\n")))
            inner = bytes(git.relative_to(self.top))
            self._reset(path + b"/", inner, commit, found)
            if own.head() != commit:
                self._write(inner + b"/HEAD", commit + b"\n")

    def _keep_ignoring(self, own: OwnRepository, git: bytes) -> None:
        """Ignore by name what only an uncommitted rule may ignore, such as a new `.env`."""
        ignored = own.paths(
            "ls-files", "--others", "--ignored", "--exclude-standard", "--directory"
        )
        lines = [b"/" + re.sub(rb"[\\*?\[ ]", rb"\\\g<0>", path) for path in ignored]
        path, before = git + b"/info/exclude", b""
        with suppress(FileNotFoundError):
            before = (self.top / os.fsdecode(path)).read_bytes()
        self._write(path, b"\n".join([before, *(one.replace(b"\n", b"?") for one in lines), b""]))

    def _write(self, path: bytes, contents: bytes) -> None:
        fd, name = tempfile.mkstemp(dir=self._scratch)
        with open(fd, "wb") as file:
            file.write(contents)
            os.fchmod(fd, 0o644)
        self._replaced[path] = os.fsencode(name)

    def _overlaid(self, found: dict[bytes, Stamp]) -> dict[bytes, Stamp]:
        """Return the entries without the dropped ones, and with the scratch files."""
        ended = self._dropped | self._replaced.keys()
        emptied = {above for path in ended for above in _parents(path) if not _is_in_git(above)}
        chosen: dict[bytes, Stamp] = {}
        for path, stamp in found.items():  # parents come first
            if path in ended or path.rpartition(b"/")[0] in ended:
                ended.add(path)
            elif path not in emptied:
                chosen[path] = stamp
        chosen |= {path: stamp_of(os.lstat(source)) for path, source in self._replaced.items()}
        for path in list(chosen):
            for above in _parents(path):
                if above in chosen:
                    break
                is_folder = above in found and stat.S_ISDIR(found[above][MODE])
                chosen[above] = found[above] if is_folder else _FOLDER
        return dict(sorted(chosen.items()))


def _parents(path: bytes) -> Iterator[bytes]:
    """Yield the folders above a path, the nearest first."""
    while path := path.rpartition(b"/")[0]:
        yield path


def _is_in_git(path: bytes) -> bool:
    """Git needs some empty folders."""
    return GIT in path.split(b"/")
