"""Write objects and refs into the target's repository."""

from __future__ import annotations

import stat
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.upload import uploading
from nokv.client.paths import decode_name
from nokv.client.versions.git.folder import Folder
from nokv.errors import AlreadyExists, NotADirectory, NotFound
from nokv.types.commands import Atomic, Mkdir, Publish, PublishMode, SetAttr
from nokv.types.merges import Node
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At, Caller
from nokv.wire.codec import checked


def may_add(git: Folder, caller: Caller) -> bool:
    """Return False if the modes of a repository certainly forbid a new pack."""
    found = git.find([b"objects", b"objects/pack"])
    node = found[max(found)]
    shift = 6 if node.uid == caller.uid else 3 if node.gid in (caller.gid, *caller.groups) else 0
    return not caller.uid or bool(node.acls[0] or node.mode >> shift & stat.S_IWOTH)


class Writer:
    """Creates entries with the mode of `objects`; for root, also with its owner and group."""

    def __init__(self, core: Core, options: Options, like: Node, known: dict[bytes, At]) -> None:
        """`like` is `objects`. `known` has directories by their paths in `.git`, at least that."""
        self._core, self._options, self._like, self._directories = core, options, like, known

    async def add(self, path: bytes, contents: bytes | Path) -> None:
        """Create a file, unless another merge has just done so."""
        with suppress(AlreadyExists):
            await self.replace(path, contents, None)

    async def replace(self, path: bytes, contents: bytes | Path, old: Node | None) -> None:
        """Write a file. Raises AlreadyExists or GenerationMismatch if it is no longer `old`."""
        above, _, name = path.rpartition(b"/")
        parent = await self._directory(above)
        mode = self._like.mode & (0o444 if path.startswith(b"objects/") else 0o666)
        async with uploading(self._core, self._options) as upload:
            await upload.upload(contents)
            how = PublishMode.REPLACE_GENERATION if old else PublishMode.CREATE
            op = upload.op(
                parent, name, how, file_mode=mode, if_generation=old.generation if old else 0
            )
            checked(await upload.publish(self._with_owner(op)))

    async def _directory(self, path: bytes) -> At:
        if path not in self._directories:
            above, _, name = path.rpartition(b"/")
            parent = await self._directory(above)
            read = GetAttr(replace(parent, path=(name,), follow=False))
            try:
                attr = (await query(self._core, self._options, read, AttrReply)).attr
            except NotFound:
                make = self._with_owner(Mkdir(parent, name, self._like.mode & 0o777))
                with suppress(AlreadyExists):
                    await self._core.propose(make, (), self._options.deadline_s, local=True)
                attr = (await query(self._core, self._options, read, AttrReply)).attr
            if not stat.S_ISDIR(attr.mode):
                raise NotADirectory("{} in the target's .git is not a directory", decode_name(path))
            self._directories[path] = At(attr.view, attr.inode)
        return self._directories[path]

    def _with_owner(self, op: Mkdir | Publish) -> Mkdir | Publish | Atomic:
        if self._core.caller.uid:
            return op
        made = replace(op.parent, path=(op.name,), follow=False)
        return Atomic((op, SetAttr(made, uid=self._like.uid, gid=self._like.gid)))
