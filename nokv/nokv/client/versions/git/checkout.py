"""HEAD, refs, stashes and index of a repository."""

from __future__ import annotations

import io
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import Final

from dulwich.errors import PackedRefsException
from dulwich.object_format import SHA1, SHA256
from dulwich.refs import Ref, check_ref_format, read_packed_refs_with_peeled

from nokv.client.paths import decode_name
from nokv.client.versions.git import layout
from nokv.client.versions.git.config import CONFIG_BYTES_MAX, parse_config, value_of
from nokv.client.versions.git.folder import Folder, is_directory
from nokv.client.versions.git.index import INDEX_BYTES_MAX, Index, parse_index, shared_name
from nokv.errors import ResultTooLarge

HEAD: Final = b"HEAD"
LOOSE_REFS_MAX: Final = 100_000
REFS_BYTES_MAX: Final = 128 * 1024 * 1024
LIST_BYTES_MAX: Final = 8 * 1024 * 1024
"""Of a reflog, and of the list of shallow commits."""

_REF_BYTES: Final = 4096
_SYMBOLIC: Final = b"ref: "


class Checkout:
    """The state of a repository without its objects. An object id is hexadecimal.

    Raises ValueError if `packed-refs` is damaged.
    """

    def __init__(self, folder: Folder) -> None:
        self.folder = folder
        self.entries = folder.listing([b""])
        self.config = parse_config(folder.read(b"config", CONFIG_BYTES_MAX))
        is_long = value_of(self.config, b"extensions", b"objectformat") == b"sha256"
        self.form = SHA256 if is_long else SHA1
        self.unfinished = layout.UNFINISHED & self.entries.keys()
        self.shallow = set(folder.read(b"shallow", LIST_BYTES_MAX).split())
        names = self._loose_names()
        self.is_locked = any(map(layout.is_lock, (*names, *self.entries)))
        found = {name: text.strip() for name, text in folder.read_many(names, _REF_BYTES).items()}
        self.loose = {name: text for name, text in found.items() if self._is_ref(name, text)}
        """Name -> an id, or `ref: ` and another name. The HEADs of all worktrees are included."""
        self.is_damaged = len(self.loose) < len(names) or not self.is_repository
        self.packed = self._packed()
        self.refs = self.packed | self.loose
        lines = folder.read(b"logs/refs/stash", LIST_BYTES_MAX).splitlines()
        self.stashes = [one for line in lines for one in line.split()[1:2] if self._is_id(one)]

    @property
    def is_repository(self) -> bool:
        """Whether git would recognise it."""
        entries = self.entries
        has_directories = all(is_directory(entries.get(one)) for one in (b"objects", b"refs"))
        head = self.folder.read_many([HEAD], _REF_BYTES).get(HEAD, b"")
        return has_directories and (head.startswith(b"ref: refs/") or self._is_id(head.rstrip()))

    @cached_property
    def index(self) -> Index:
        """The staged files. Raises ValueError."""
        data, shared = self.folder.read(b"index", INDEX_BYTES_MAX), b""
        if name := shared_name(data, self.form.oid_length):
            shared = self.folder.read(name.encode(), INDEX_BYTES_MAX)
            if not shared:
                raise ValueError(f"the index needs the missing file {name}")
        return parse_index(data, self.form.oid_length, shared)

    def has_index_file_of(self, other: Checkout) -> bool:
        """Return whether nobody has rewritten the index between two states."""
        nodes = (one.entries.get(b"index") for one in (self, other))
        return len({node and (node.inode, node.generation) for node in nodes}) == 1

    def has_index_of(self, other: Checkout) -> bool:
        """Return whether both have staged the same."""
        return self.has_index_file_of(other) or self.index == other.index

    def has_head_of(self, other: Checkout) -> bool:
        """Return whether both are on the same branch and commit."""
        return len({(one.refs.get(HEAD), resolve(one.refs)) for one in (self, other)}) == 1

    def busy_branches(self) -> set[bytes]:
        """Return the branches that a linked worktree or a rebase uses."""
        rebased = self.folder.read_many(
            [one + b"/head-name" for one in self.unfinished], _REF_BYTES
        )
        heads = [text for name, text in self.loose.items() if name.startswith(b"worktrees/")]
        return {text.strip().removeprefix(_SYMBOLIC) for text in (*heads, *rebased.values())}

    @property
    def has_alternates(self) -> bool:
        """Whether some of its objects are in another repository."""
        return bool(self.folder.find([b"objects/info/alternates", b"commondir"]))

    @property
    def is_partial_clone(self) -> bool:
        """Whether git fetches some of its objects on demand."""
        return any(name.endswith(b".promisor") for name in self.folder.listing([b"objects/pack"]))

    def _loose_names(self) -> list[bytes]:
        if (refs := self.entries.get(b"refs")) and refs.entries > LOOSE_REFS_MAX:
            raise ResultTooLarge(f"it has over {LOOSE_REFS_MAX} refs that are not packed")
        heads = (path + b"/HEAD" for path in self.folder.listing([b"worktrees"]))
        names, level = [HEAD, *self.folder.find(heads)], [b"refs"]
        while level:
            found = self.folder.listing(level)
            level = [path for path, node in found.items() if node.entries]
            names += [path for path, node in found.items() if not is_directory(node)]
        return [name for name in names if b"/." not in name]  # git skips these, such as .DS_Store

    def _packed(self) -> dict[bytes, bytes]:
        text = io.BytesIO(self.folder.read(b"packed-refs", REFS_BYTES_MAX))
        with suppress(PackedRefsException):
            found = {bytes(name): bytes(one) for one, name, _ in read_packed_refs_with_peeled(text)}
            if all(len(name) <= _REF_BYTES for name in found):
                return found
        raise ValueError("packed-refs is damaged")

    def _is_id(self, text: bytes) -> bool:
        return len(text) == self.form.hex_length and re.fullmatch(rb"[0-9a-f]+", text) is not None

    def _is_ref(self, name: bytes, text: bytes) -> bool:
        other = text.removeprefix(_SYMBOLIC)
        is_symbolic = text.startswith(_SYMBOLIC + b"refs/") and check_ref_format(Ref(other))
        return (name == HEAD or check_ref_format(Ref(name))) and (is_symbolic or self._is_id(text))


def resolve(refs: Mapping[bytes, bytes], name: bytes = HEAD) -> bytes:
    """Return the id that a ref leads to; nothing for a branch without commits."""
    for _ in range(5):  # as in git
        value = refs.get(name, b"")
        if not value.startswith(_SYMBOLIC):
            return value
        name = value.removeprefix(_SYMBOLIC)
    return b""


def tips_of(refs: Mapping[bytes, bytes], stashes: list[bytes]) -> set[tuple[bytes, bytes]]:
    """Return the name and the id of everything that keeps a commit."""
    direct = {(name, value) for name, value in refs.items() if not value.startswith(_SYMBOLIC)}
    return direct | {(b"refs/stash", one) for one in stashes}


def describe_head(refs: Mapping[bytes, bytes]) -> str:
    """Return a text such as `main at 0c1f5e7a`."""
    head, commit = refs.get(HEAD, b""), resolve(refs)
    if head == commit:
        return commit[:8].decode()
    branch = decode_name(head.removeprefix(_SYMBOLIC).removeprefix(b"refs/heads/"))
    return f"{branch} at {commit[:8].decode()}" if commit else branch
