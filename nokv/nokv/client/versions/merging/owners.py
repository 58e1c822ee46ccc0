"""Plan a merge with `chown`, and hide the changes of earlier ones from the comparison."""

from __future__ import annotations

from typing import cast

from msgspec.structs import replace

from nokv.client.versions.merging.identity import MergeFile
from nokv.client.versions.merging.states import TOP, Item, States
from nokv.client.versions.merging.view_matching import BASE, SOURCE, TARGET
from nokv.errors import NotPermitted, NotSupported
from nokv.types.formats import CHOWN_FORMAT
from nokv.types.merges import SidesReply
from nokv.types.owners import SET_ID, NewOwner


class Owners:
    """The owners to whom this merge and earlier ones pass entries."""

    def __init__(self, sides: SidesReply, new: NewOwner | None) -> None:
        self._new = new
        source, target = sides.chowned
        self._chowned = {TARGET: (new.uid, new.gid) if new else target, SOURCE: source}

    @classmethod
    async def load(cls, states: States, sides: SidesReply, *, chown: bool) -> Owners:
        """Return the owners of a merge. With `chown`, raises NotSupported and NotPermitted."""
        if not chown:
            return cls(sides, None)
        core = states.loader.core
        if not await core.speaks(CHOWN_FORMAT):
            message = "this cluster is too old to change owners in a merge"
            raise NotSupported(message, hint="upgrade all nodes, or merge without --chown")
        await states.loader.each([TOP], lambda key: states.item(TARGET, key))
        top = cast("Item", states.item(TARGET, TOP)).node
        if core.caller.uid not in (0, top.uid):  # an empty merge sends no command
            message = f"only the target's owner (uid {top.uid}) or root may merge with --chown"
            raise NotPermitted(message)
        return cls(sides, NewOwner(core.caller, top.mode, top.uid, top.gid))

    def aligned(self, file: MergeFile) -> list[Item | None]:
        """Return the inodes of a file, without the differences that `chown` may have caused."""
        for side, owner in self._chowned.items():
            passed = owner and (file.items[side] or file.items[BASE])
            if passed and (passed.node.uid, passed.node.gid) == owner:
                own, kept = (file.items[TARGET] or passed).node, ~SET_ID | passed.node.mode
                return [
                    one and _with(one, mode=one.node.mode & kept, uid=own.uid, gid=own.gid)
                    for one in file.items
                ]
        return file.items

    def settle(self, files: list[MergeFile]) -> None:
        """Give the files of a merged tree their final owners and modes. Call it last."""
        for file in files if any(self._chowned.values()) else ():
            source = file.items[SOURCE]
            if source is None or not file.final:
                continue
            if self._new is not None:
                _pass_on(file, source, self._new)
            elif file.is_brought and self.aligned(file) is not file.items:
                _keep_owner(file, 0)


def _pass_on(file: MergeFile, source: Item, new: NewOwner) -> None:
    target, is_written = file.items[TARGET], file.is_refilled or file.text is not None
    if target and is_written and _needs_new_inode(file, source, target, new):
        file.is_brought, file.is_refilled = True, False
    lost = new.lost_bits(source.node.mode)
    if file.is_brought:
        file.items[SOURCE] = _with(source, **new.fields(*_rights(source)))
    elif not is_written:
        lost &= ~file.item.node.mode
    _keep_owner(file, lost)


def _needs_new_inode(file: MergeFile, source: Item, target: Item, new: NewOwner) -> bool:
    """Return whether an edited file must be replaced, because its inode cannot change hands."""
    if not new.may_take(*_rights(source)):
        return file.is_refilled and source.node.uid != target.node.uid
    may_replace = all(
        one.is_brought or new.caller.uid in (0, one.item.node.uid) for one, _ in file.final
    )
    return target.node.uid != new.uid and may_replace and new.may_take(*_rights(target))


def _keep_owner(file: MergeFile, lost: int) -> None:
    """Let no step change the owner of a file's inode, or leave the bits `lost` in its mode."""
    if file.attributes is not None:
        node, (mode, acls) = file.item.node, cast("tuple[int, object]", file.attributes["mode"])
        file.attributes["mode"] = mode & ~lost, acls
        file.attributes |= {"uid": node.uid, "gid": node.gid}


def _rights(item: Item) -> tuple[int, int, int, bytes]:
    return item.node.mode, item.node.uid, item.node.gid, item.node.acls[0]


def _with(item: Item, **fields: int) -> Item:
    return item._replace(node=replace(item.node, **fields))
