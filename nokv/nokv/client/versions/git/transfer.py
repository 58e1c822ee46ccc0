"""Choose the objects that one repository can give to another, and pack them."""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from dulwich.objects import S_ISGITLINK, Commit, ShaFile, Tag, Tree
from dulwich.pack import pack_header_chunks, write_pack_index_v2, write_pack_object

from nokv.client.versions.git.objects import BLOB, Objects
from nokv.errors import ResultTooLarge

OBJECTS_MAX: Final = 250_000
INFLATED_BYTES_MAX: Final = 2 * 1024 * 1024 * 1024


class Transfer:
    """The objects that the target lacks, except those that are damaged or lead to a missing one."""

    def __init__(
        self, source: Objects, target: Objects, shallow: set[bytes], *, strictly: bool
    ) -> None:
        """Read and check them; `strictly` also checks their syntax. Raises ResultTooLarge."""
        self._source, self._target = source, target
        new, room = source.beyond(target), INFLATED_BYTES_MAX
        if len(new) > OBJECTS_MAX:
            raise ResultTooLarge(f"it has over {OBJECTS_MAX} new objects")
        self._ids = dict.fromkeys(new)
        users: dict[bytes, list[bytes]] = defaultdict(list)
        for name in source.prefetching(new):
            try:
                raw = source.read(name)
                if (room := room - len(raw.data)) < 0:
                    raise ResultTooLarge(f"its new objects have over {INFLATED_BYTES_MAX} bytes")
                if raw.kind != BLOB:
                    parsed = raw.parsed(source.form, strictly=strictly)
                    for link in _links(parsed, is_shallow=name in shallow):
                        users[link].append(name)
            except ValueError:
                del self._ids[name]
        broken = self.missing(users)
        for name in broken:  # the loop extends this list
            self._ids.pop(name, None)
            broken += users.pop(name, ())

    def __bool__(self) -> bool:
        """Whether there is any object."""
        return bool(self._ids)

    def missing(self, ids: Iterable[bytes]) -> list[bytes]:
        """Return the ids that the target will lack afterwards too."""
        others = (one for one in ids if one not in self._ids and not self._target.is_implicit(one))
        return self._target.lacking(others)

    def parsed(self, name: bytes) -> ShaFile:
        """Return an object that the target will have. Raises ValueError."""
        objects = self._source if name in self._ids else self._target
        return objects.read(name).parsed(objects.form)

    def write_pack(self, path: Path) -> tuple[bytes, bytes]:
        """Write the objects to a local file. Return its name in git's store, and its index."""
        form, rows = self._source.form, []
        digest, header = form.hash_func(), b"".join(pack_header_chunks(len(self._ids)))
        digest.update(header)
        with path.open("wb") as pack:
            pack.write(header)
            for name in self._source.prefetching([*self._ids]):
                offset, (kind, data) = pack.tell(), self._source.read(name)
                crc = write_pack_object(pack.write, kind, [data], form, sha=digest)
                rows.append((bytes.fromhex(name.decode()), offset, crc))
            pack.write(digest.digest())
        index = io.BytesIO()
        write_pack_index_v2(index, sorted(rows), digest.digest())
        return b"objects/pack/pack-" + digest.hexdigest().encode(), index.getvalue()


def _links(one: ShaFile, *, is_shallow: bool) -> list[bytes]:
    if isinstance(one, Tree):
        return [entry.sha for entry in one.iteritems() if not S_ISGITLINK(entry.mode)]
    if isinstance(one, Commit):
        return [one.tree, *(() if is_shallow else one.parents)]
    return [one.object[1]] if isinstance(one, Tag) else []
