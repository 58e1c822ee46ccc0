"""Show a token the directories above its scopes: only the names that lead to scopes."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import NoAttribute, NotFound
from nokv.state.context import load_attr, load_usage, make_attr, need_inode
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable, printable_at
from nokv.state.tree.permissions import R, X, need, permissions
from nokv.state.tree.reserved import NAME
from nokv.state.tree.token_cover import ANCESTOR, ROOT, Above, Cover, Place
from nokv.types.copies import NO_LIMIT, GetQuota, QuotaReply
from nokv.types.delegations import DelegationReply, GetDelegation
from nokv.types.reads import (
    Access,
    AttrReply,
    DirEntry,
    DirPage,
    GetAttr,
    GetUsage,
    GetXattr,
    ListXattr,
    Lookup,
    NamesReply,
    Read,
    ReadDir,
    ReadValue,
    ScanDir,
    UsageReply,
)
from nokv.types.values import Attr, Caller, FileType
from nokv.types.write_back import GetWriteBack, WriteBackReply


class Ancestor:
    """A directory above the scopes, in the current state."""

    def __init__(self, source: Source, caller: Caller, cover: Cover, above: Above) -> None:
        self._source, self._caller, self._cover, self._above = source, caller, cover, above
        self._place = above.place

    def answer(self, request: Read) -> ReadValue:
        """Answer a read whose address has ended here. Most kinds are refused."""
        attr = self._attr(self._place)
        if isinstance(request, Access):
            need(ANCESTOR, self._caller, request.mask)
        if isinstance(request, GetAttr | Access):
            return AttrReply(attr, is_original=True)
        if isinstance(request, Lookup):
            return self._look_up(request)
        if isinstance(request, ReadDir | ScanDir):
            return self._page(request)
        if isinstance(request, GetXattr):
            message = f"no attribute {printable(request.name)}"
            raise NoAttribute(message)
        entries, size_bytes = self._usage()
        replies: dict[type, ReadValue] = {
            ListXattr: NamesReply(()),
            GetUsage: UsageReply(entries, size_bytes),
            GetQuota: QuotaReply(entries, size_bytes, NO_LIMIT, NO_LIMIT),
            GetDelegation: DelegationReply(attr, is_held=False),
            GetWriteBack: WriteBackReply(is_root=False, is_held=False, is_incomplete=False),
        }
        if type(request) not in replies:
            raise self._above
        return replies[type(request)]

    def _names(self, place: Place) -> dict[bytes, Place]:
        """Return the names that a listing shows."""
        names = self._cover.ways[place]
        return {name: one for name, one in names.items() if (place, name) != (ROOT, NAME)}

    def _attr(self, place: Place) -> Attr:
        if self._cover.has(place[0]):
            attr = load_attr(self._source, *place)
            assert attr is not None, f"scope {place} does not exist"
            return attr
        count, parent = len(self._names(place)), self._cover.parents.get(place, (-1, 0))
        inode = replace(ANCESTOR, nlink=2 + count, children=count)
        above = parent[1] if parent[0] == place[0] else 0
        return make_attr(*place, replace(inode, parent=above), 0)

    def _look_up(self, request: Lookup) -> AttrReply:
        place = self._cover.ways[self._place].get(request.name)
        if place is None:
            raise NotFound(
                "{}: no such file or directory", printable_at(request.parent, request.name)
            )
        return AttrReply(self._attr(place))

    def _page(self, request: ReadDir | ScanDir) -> DirPage:
        names = sorted(one for one in self._names(self._place).items() if one[0] > request.after)
        entries = tuple(self._entry(request, *one) for one in names[: request.limit])
        after = entries[-1].name if entries else request.after
        access = R | X if isinstance(request, ScanDir) else 0
        return DirPage(entries, len(names) > len(entries), self._attr(self._place), after, access)

    def _entry(self, request: ReadDir | ScanDir, name: bytes, place: Place) -> DirEntry:
        entry = DirEntry(name, place[1], FileType.DIRECTORY, place[0])
        if isinstance(request, ReadDir):
            return replace(entry, attr=self._attr(place)) if request.plus else entry
        inode = need_inode(self._source, *place) if self._cover.has(place[0]) else ANCESTOR
        access = permissions(inode, self._caller)
        return replace(entry, attr=self._attr(place), access=access, xattr_bytes=inode.xattr_bytes)

    def _usage(self) -> tuple[int, int]:
        """Return the entries and bytes that the token can see below the directory."""
        entries = size_bytes = 0
        below = list(self._names(self._place).values())
        for place in below:  # the loop extends this list
            if self._cover.has(place[0]):
                usage = load_usage(self._source, *place)
                entries, size_bytes = entries + usage.entries, size_bytes + usage.size_bytes
            else:
                below += self._names(place).values()
        return entries + len(below), size_bytes
