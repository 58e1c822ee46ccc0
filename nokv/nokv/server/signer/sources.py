"""The sources of imports as the signer uses them: it signs for them, or proxies their bytes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from nokv.objects.external.import_source import SourceBucket, Sources
from nokv.server.net.own_node import OwnNode
from nokv.types.sources import ForeignObject, ListSources, Source, SourcesReply

if TYPE_CHECKING:
    from nokv.objects.presign import Address, Presigner


class SignerSources:
    """Only an operator can add a source, so the signer never signs for another bucket."""

    def __init__(self, node: OwnNode) -> None:
        async def load() -> tuple[Source, ...]:
            return (await node.read(0, ListSources(), SourcesReply)).sources

        self.sources: Final = Sources(load)
        self._presigners: dict[int, tuple[SourceBucket, Presigner]] = {}

    async def address(
        self, own: Presigner, found: ForeignObject, offset: int, length: int
    ) -> Address | None:
        """Return a presigned URL for a range, if the object is on the server of the volume.

        `own` signs for the volume. Only that server is known to enforce the limits of the URLs.
        """
        from nokv.objects.presign import Presigner

        bucket = await self.sources.bucket(found)
        if bucket.anonymous or not bucket.region or bucket.server != own.server:
            return None
        signed, presigner = self._presigners.get(found.source, (None, None))
        if signed is not bucket or presigner is None:
            presigner = await asyncio.to_thread(Presigner, bucket, own.life_s)
            self._presigners[found.source] = bucket, presigner
        await presigner.refresh()
        headers = {"range": f"bytes={offset}-{offset + length - 1}"}
        if not found.version:
            headers["if-match"] = f'"{found.etag}"'
        return presigner.sign("GET", found.key, headers, version=found.version)
