"""The same machine with ACLs and schedules, and with the gateway and fsspec as further actors."""

from __future__ import annotations

from hypothesis import strategies as st
from tests.merging.edits import Edit
from tests.merging.together import editing, settings, through_fsspec, through_s3, twins
from tests.merging.together.editing import directories_in, files_in, free_path, pick
from tests.merging.together.machine import NUMBERS, USERS, Together, step

DOORS = {"S3": through_s3, "fsspec": through_fsspec}
DOOR_NAMES = st.sampled_from(["S3", "S3", "fsspec"])
KINDS = (*through_s3.KINDS, *through_fsspec.KINDS, "setfacl")


class AllDoors(Together):
    async def _apply(self, user: str, top: str, edit: Edit) -> None:
        """Turn a third of the edits of all rules into further kinds."""
        if edit.name == "b":
            edit = edit._replace(kind=pick(KINDS, editing.KINDS.index(edit.kind) + edit.directory))
        for door in DOORS.values():
            if edit.kind in door.KINDS:
                return await door.Client(self.world, user, top).apply(edit)
        return await super()._apply(user, top, edit)

    @step(door=DOOR_NAMES, user=USERS, top=NUMBERS, thing=NUMBERS, acl=NUMBERS, way=NUMBERS)
    async def save_restricted(
        self, door: str, user: str, top: int, thing: int, acl: int, way: int
    ) -> None:
        client = DOORS[door].Client(self.world, user, self._top(top))
        if path := pick(files_in(self.world, client.top), thing):
            await editing.set_acl(self.world, "root", path, acl)
            await client.put(path, pick(DOORS[door].WAYS, way))

    @step(
        door=DOOR_NAMES,
        user=USERS,
        number=NUMBERS,
        first=st.sampled_from(["/a", "/", "/p/a", None, None]),
        setting=st.sampled_from([*settings.KINDS, "ACL"]),
        then=st.sampled_from(["/b", "/b", "", None]),
    )
    async def overwrite(
        self, door: str, user: str, number: int, first: str | None, setting: str, then: str | None
    ) -> None:
        """Empty a directory that has a setting. `first` and `then` end the keys that are put."""
        world, top = self.world, pick(self.world.buckets, number)
        client = DOORS[door].Client(world, user, top)
        path = pick(directories_in(world, top)[1:], number)
        if first:
            path = free_path(world, top, number)
            await through_s3.Client(world, user, top).put(path + first)
        if path not in world.tree:
            return
        if setting == "ACL":
            await editing.set_acl(world, "root", path, number // 2)
        else:
            await world.settings.attach(setting, path)
        if setting == "clone":
            world.cloned.add(world.tree[path].inode)
        await client.clear(path, is_reversed=number % 3 == 1)
        if door == "fsspec":
            await client.move_into(path)
        elif then is not None:
            await client.put(path + then)

    @step(
        first=twins.WORKS,
        ours=twins.WORKS,
        theirs=twins.WORKS,
        setting=st.sampled_from(["", "quota", "schedule"]),
    )
    async def merge_twins(self, **arguments) -> None:
        await twins.compare(self.world, **arguments)
