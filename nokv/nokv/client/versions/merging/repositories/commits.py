"""The commits of one repository in a merge, and the refs that keep them."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from dulwich.objects import Commit

from nokv.client.paths import decode_name, encode_name
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import HEAD, resolve, tips_of
from nokv.client.versions.git.folder import Folder, is_file
from nokv.client.versions.git.history import History
from nokv.client.versions.git.transfer import Transfer
from nokv.client.versions.merging.repositories.following import Sides
from nokv.client.versions.merging.repositories.repository import Repository, Way
from nokv.errors import ResultTooLarge
from nokv.types.limits import BLOCK_BYTES

SHORT: Final = 8
"""Digits of the id in the name of a ref."""

LARGE_BYTES_MAX: Final = 16 * 1024 * 1024 * 1024
"""The files of git-lfs that one merge checks and copies."""

_Tips = set[tuple[bytes, bytes]]


class Commits:
    """Blocks while it reads. Raises ValueError if the target would lack an object that it needs."""

    def __init__(self, repository: Repository, sides: Sides, transfer: Transfer) -> None:
        self.sides, self.transfer, self.history = sides, transfer, History(transfer.parsed)
        base, source, target = sides
        self._prefix = b"%b/%b/" % (
            layout.KEPT_REFS,
            plain_name(encode_name(repository.policy.label)),
        )
        self.refs, stashes = target.refs, target.stashes
        """The target's refs afterwards, without the new ones of `kept`."""
        if repository.way is Way.NEW:
            self.refs, stashes = source.refs, source.stashes
        elif repository.way is Way.FOLLOW:
            self.refs = sides.merged_refs(repository.shows)
            stashes = source.stashes if source.stashes != base.stashes else stashes
        old, theirs, ours = (tips_of(one.refs, one.stashes) for one in sides)
        final = tips_of(self.refs, stashes)
        self.tips = local_tips(theirs - old)
        """The source's new values of branches, tags, stashes and detached HEADs."""
        for name, value in sorted(self.tips | (final - ours)):
            if transfer.missing([value]):
                raise ValueError(f"an object below {decode_name(name)} is missing or damaged")
        self.kept = self._keep(
            self.tips | local_tips(ours - final), local_tips(final), final - ours
        )
        """The name and the id of each ref that keeps commits."""
        paths = (one for one in repository.changes if layout.is_large_file(one))
        self.large_files = new_large_files(
            sides, [one for one in paths if not repository.shows(one)]
        )

    def arriving(self) -> dict[bytes, Commit]:
        """Return the source's commits that the target's HEAD and branches lack, newest first."""
        ours = self.sides.target.refs
        known = {resolve(ours, name) for name in (HEAD, *(name for name, _ in self.tips))}
        return self.history.beyond({value for _, value in self.tips}, known)

    def missing_refs(self) -> dict[bytes, bytes]:
        """Return those of `kept` that the target would lack."""
        return {name: value for name, value in self.kept.items() if name not in self.refs}

    def _keep(self, wanted: _Tips, final: _Tips, moved: _Tips) -> dict[bytes, bytes]:
        # The result must be the same after these refs are written.
        final = {one for one in final if not one[0].startswith(self._prefix)}
        values = {value for _, value in final}
        wanted = {one for one in wanted if one[1] not in values}
        names = {name for name, _ in wanted | moved}
        known = {resolve(self.refs), *(value for name, value in final if name in names)}
        lost = self.history.beyond({value for _, value in wanted}, known)
        return {
            kept_name(self._prefix, name, value, self.refs, self.sides.target.refs): value
            for name, value in sorted(wanted)
            if value in lost or not self.history.is_commit(value)  # such as a tag
        }


def kept_name(prefix: bytes, name: bytes, value: bytes, *taken: Mapping[bytes, bytes]) -> bytes:
    """Return the name of a ref that is free, or has this value already."""
    own = re.sub(rb"^refs/(heads/|tags/|remotes/nokv/)?|-%b$" % value[:SHORT], b"", name)
    found = b"%b%b-%b" % (prefix, plain_name(own), value[:SHORT])
    while any(refs.get(found, value) != value for refs in taken):
        found += b"+"
    return found


def new_large_files(sides: Sides, paths: list[bytes]) -> list[bytes]:
    """Return the files of git-lfs that the target lacks."""
    theirs, ours = sides.source.folder.find(paths), sides.target.folder.find(paths)
    new = [path for path, node in theirs.items() if is_file(node) and path not in ours]
    if sum(theirs[path].size for path in new) > LARGE_BYTES_MAX:
        raise ResultTooLarge(f"its new files of git-lfs have over {LARGE_BYTES_MAX} bytes")
    for path in new:
        digest = hashlib.sha256()
        for block in blocks_of(sides.source.folder, path):
            digest.update(block)
        if not path.endswith(digest.hexdigest().encode()):
            raise ValueError(f"{path.decode()} is damaged")
    return new


def blocks_of(folder: Folder, path: bytes) -> Iterator[bytes]:
    """Yield the contents of a file."""
    for offset in range(0, folder.find([path])[path].size, BLOCK_BYTES):
        yield folder.read_range(path, offset, BLOCK_BYTES)


def object_files(
    source: Folder, large: list[bytes], transfer: Transfer, scratch: Path
) -> Iterator[tuple[bytes, bytes | Path]]:
    """Yield the path in `.git` and the contents of each new file, in a safe order for writing.

    Each one overwrites the local file `scratch`.
    """
    for path in large:
        with scratch.open("wb") as copy:
            copy.writelines(blocks_of(source, path))
        yield path, scratch
    if transfer.ids:
        name, index = transfer.write_pack(scratch)
        yield name + b".pack", scratch
        yield name + b".idx", index


def local_tips(tips: _Tips) -> _Tips:
    """Return the tips that no fetch can bring back."""
    fetched = b"refs/remotes/", b"refs/prefetch/"
    return {one for one in tips if layout.is_kept_ref(one[0]) or not one[0].startswith(fetched)}


def plain_name(name: bytes) -> bytes:
    """Return one component of a ref, which needs no quotes in a shell."""
    words = re.findall(rb"\w+(?:\.(?!lock)\w+)*", name[:100])
    return b"-".join(words) or b"unnamed"
