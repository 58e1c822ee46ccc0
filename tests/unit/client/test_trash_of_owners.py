"""A token finds its user's files that another user has moved to the trash."""

from contextlib import asynccontextmanager

import pytest
from tests.unit.client.loopback import cluster
from tests.unit.server.net.test_token_auth import in_loop

from nokv.client.shell import trash
from nokv.errors import NotPermitted
from nokv.types.formats import STATE_FORMAT


@asynccontextmanager
async def trashed(state_format=STATE_FORMAT):
    """Yield the operator, the owner's client, and the entry of /team/d/f."""
    async with cluster(1, state_format=state_format) as running, running.operator() as root:
        await root.workspaces.create("/team")
        await root.mkdir("/team/d")
        for path in "/team", "/team/d":
            await root.chmod(path, 0o777)
        made = await root.tokens.create("bob", write="/team", user="7:7")
        async with running.connect(token=made.secret) as fs:
            await fs.write_bytes("/team/d/f", b"mine")
            await root.write_bytes("/team/d/other", b"not mine")
            await root.trash.put("/team/d/other")
            yield root, fs, await root.trash.put("/team/d/f")


@pytest.mark.parametrize("target", [None, "/team/elsewhere", "/team/w/f"])
@in_loop
async def test_the_owner_restores_but_does_not_empty(target):
    async with trashed() as (_, fs, entry):
        await fs.workspaces.create("/team/w")
        assert [row.path_text for row in await fs.trash.list()] == ["/team/d/f"]
        with pytest.raises(NotPermitted):
            await fs.trash.empty([entry])
        await fs.write_bytes("/team/own", b"")
        await fs.trash.put("/team/own")
        assert await trash.empty(fs, [], 0) == (1, [])
        assert await fs.trash.empty() == 0
        await fs.trash.restore(entry, target)
        assert await fs.read(target or "/team/d/f") == b"mine"


@pytest.mark.parametrize("why", ["closed", "gone", "released format"])
@in_loop
async def test_the_entry_remains_hidden(why):
    async with trashed(30 if why == "released format" else STATE_FORMAT) as (root, fs, entry):
        if why == "closed":
            await root.chmod("/team/d", 0o700)
        elif why == "gone":
            await root.rmdir("/team/d")
        assert await fs.trash.list() == ()
        with pytest.raises(NotPermitted):
            await fs.trash.restore(entry, "/team/f")
