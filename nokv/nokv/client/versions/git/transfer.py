"""Choose the objects that one repository can give to another, and pack them."""

from __future__ import annotations

import io
import stat
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from dulwich.objects import S_ISGITLINK, Commit, ShaFile, Tag, Tree
from dulwich.pack import pack_header_chunks, write_pack_index_v2, write_pack_object

from nokv.client.versions.git.objects import BLOB, COMMIT, TREE, Objects, Raw
from nokv.errors import ResultTooLarge

OBJECTS_MAX: Final = 250_000
INFLATED_BYTES_MAX: Final = 2 * 1024 * 1024 * 1024
ADDED_BYTES_MAX: Final = 1024 * 1024 * 1024

_Link = tuple[bytes, int]
"""An id that an object names, and the type that it must have."""


class Transfer:
    """The objects that the target lacks, except those that are damaged or lead to a missing one."""

    def __init__(
        self, source: Objects, target: Objects, shallow: set[bytes], *, strictly: bool
    ) -> None:
        """Read and check them; `strictly` also checks their syntax and types.

        Raises ResultTooLarge.
        """
        self._source, self._target = source, target
        new = source.beyond(target)
        if len(new) > OBJECTS_MAX:
            raise ResultTooLarge(f"it has over {OBJECTS_MAX} new objects")
        self.ids: dict[bytes, int] = {}
        """The id and the type of each one."""
        self._added: dict[bytes, Raw] = {}
        self._room = ADDED_BYTES_MAX
        users: dict[bytes, list[bytes]] = defaultdict(list)
        links: set[_Link] = set()
        for name in source.prefetching(new):
            if source.inflated_bytes > INFLATED_BYTES_MAX:
                raise ResultTooLarge(f"its new objects have over {INFLATED_BYTES_MAX} bytes")
            with suppress(ValueError):
                if (raw := source.read(name)).kind != BLOB:
                    parsed = raw.parsed(source.form, strictly=strictly)
                    for link in _links(parsed, is_shallow=name in shallow):
                        users[link[0]].append(name)
                        links.add(link)
                self.ids[name] = raw.kind
        broken = self._mistyped(links) if strictly else self.missing(users)
        for name in broken:  # the loop extends this list
            self.ids.pop(name, None)
            broken += users.pop(name, ())

    def _mistyped(self, links: set[_Link]) -> list[bytes]:
        """Return the ids that are missing, or have another type than a link claims.

        Most old objects are not read, because the trees that the new ones replace name them too.
        """
        unproved = links - self.ids.items()
        waiting, seen = [one for one in sorted(unproved) if one[1] == COMMIT], set[_Link]()
        for name, _ in waiting:  # the loop extends this list
            with suppress(ValueError):
                own = _links(self._target.read(name).parsed(self._target.form), is_shallow=True)
                replaced = {one for one in own if one[1] == TREE} - links - seen
                unproved.difference_update(own)
                waiting += sorted(replaced)
                seen |= replaced
        for name, kind in sorted(unproved):
            with suppress(ValueError):
                if self._target.read(name).kind == kind:
                    unproved.remove((name, kind))
        return [name for name, _ in unproved]

    def missing(self, ids: Iterable[bytes]) -> list[bytes]:
        """Return the ids that the target will lack afterwards too."""
        others = (one for one in ids if one not in self.ids and not self._target.is_implicit(one))
        return self._target.lacking(others)

    def parsed(self, name: bytes) -> ShaFile:
        """Return an object that the target will have. Raises ValueError."""
        return self._read(name).parsed(self._source.form)

    def _read(self, name: bytes) -> Raw:
        objects = self._source if name in self.ids else self._target
        return self._added.get(name) or objects.read(name)

    def add(self, raw: Raw) -> bytes:
        """Include a new object, and return its id. Raises ResultTooLarge."""
        name = raw.id(self._source.form)
        if name not in self.ids and self._target.lacking([name]):
            self._room -= len(raw.data)
            if self._room < 0:
                raise ResultTooLarge(f"its uncommitted files have over {ADDED_BYTES_MAX} bytes")
            self.ids[name], self._added[name] = raw.kind, raw
        return name

    def write_pack(self, path: Path) -> tuple[bytes, bytes]:
        """Write the objects to a local file. Return its name in git's store, and its index."""
        form, rows = self._source.form, []
        digest, header = form.hash_func(), b"".join(pack_header_chunks(len(self.ids)))
        digest.update(header)
        with path.open("wb") as pack:
            pack.write(header)
            for name in self._source.prefetching([*self.ids]):
                offset, (kind, data) = pack.tell(), self._read(name)
                crc = write_pack_object(pack.write, kind, [data], form, sha=digest)
                rows.append((bytes.fromhex(name.decode()), offset, crc))
            pack.write(digest.digest())
        index = io.BytesIO()
        write_pack_index_v2(index, sorted(rows), digest.digest())
        return b"objects/pack/pack-" + digest.hexdigest().encode(), index.getvalue()


def _links(one: ShaFile, *, is_shallow: bool) -> list[_Link]:
    if isinstance(one, Tree):
        entries = (it for it in one.iteritems() if not S_ISGITLINK(it.mode))
        return [(it.sha, TREE if stat.S_ISDIR(it.mode) else BLOB) for it in entries]
    if isinstance(one, Commit):
        return [(one.tree, TREE), *((it, COMMIT) for it in one.parents if not is_shallow)]
    return [(one.object[1], one.object[0].type_num)] if isinstance(one, Tag) else []
