"""The context that every verb gets beside its arguments."""

from __future__ import annotations

from typing import NamedTuple, Self

from nokv.agent.citations import path_of
from nokv.client import AsyncClient
from nokv.client.inner import ReadHandle, components, decode_name, join, plain_path


def root_of(client: AsyncClient) -> str:
    """Return the directory to which a client is confined; `/` for the whole namespace."""
    return decode_name(join(client.core.root))


class Context(NamedTuple):
    """The namespace that a verb works on."""

    client: AsyncClient
    """Reads and changes the present."""
    fs: ReadHandle
    """Reads the present, or the snapshot that the caller chose."""
    top: str
    """The directory that a verb uses without a path: the topmost one that `fs` shows."""

    @classmethod
    async def of(cls, client: AsyncClient, at: str | None) -> Self:
        """Return the context for a client, and the name of a snapshot or None.

        Raises:
            SnapshotGone: the snapshot does not exist.
        """
        if at is None:
            return cls(client, client, root_of(client))
        snapshot = client.at(at)
        shown = components(await snapshot.top())
        top = max(client.core.root, shown, key=len)
        return cls(client, snapshot, decode_name(join(top)))

    def path(self, text: str) -> str:
        """Return the path that an argument names: a path, a citation, or nothing for the top.

        It has no `.` and no further slashes, so that a directory has one index.
        """
        return decode_name(plain_path(path_of(text))) if text else self.top
