"""Keep what a citation names permanently, as a copy that shares the file's data."""

from __future__ import annotations

import contextlib

import msgspec

from nokv.agent.arguments import Cite
from nokv.agent.citations import citation_of
from nokv.agent.cited_files import CITED, kept_at, open_cited
from nokv.agent.context import Context
from nokv.client.inner import Copier, Origin, ask, copy_unchanged, on_shard, reserved
from nokv.errors import AlreadyExists
from nokv.types.commands import SetAttr
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.shards import shard_of
from nokv.types.values import At


class Kept(msgspec.Struct):
    """The answer of `cite`."""

    uri: str
    """The citation with its generation. It can be resolved for as long as the volume exists."""


async def cite(context: Context, wanted: Cite) -> Kept:
    """Keep the cited generation of a file; without one, the present generation."""
    core, cited = context.client.core, citation_of(wanted.uri)
    async with open_cited(context, cited) as found:
        attr = found.reader.attr
        origin = Origin(At(attr.view, attr.inode), found.reader.body.at_version, attr)
        parent = await reserved.prepare(core, CITED, shard_of(found.generation))
        kept = kept_at(core, cited.path, found.generation)
        # A log that has grown since still begins with what was cited.
        cut = (SetAttr(kept, size=found.size),) if found.size < attr.size else ()
        options = core.options
        with contextlib.suppress(AlreadyExists):  # it is kept already
            await on_shard(
                core,
                options,
                parent,
                lambda one: copy_unchanged(one, options, origin, parent, kept.path[-1], 0o600, cut),
            )
        if not attr.sha256:  # the owner of an imported object may delete it
            copy = (await ask(core, options, GetAttr(kept), AttrReply)).attr
            await Copier(core, options).run(copy, cited.path)
    return Kept(str(cited._replace(generation=found.generation)))
