"""The choice of a signer."""

import asyncio
import random

from nokv.client.cluster import presigned_store
from nokv.client.cluster.node_routing import Router


def test_a_signer_that_hangs_is_given_up_for_another(monkeypatch):
    monkeypatch.setattr(presigned_store, "HEAD_START_S", 0.01)

    async def main():
        router, tried, hanging = Router(["a:1", "b:1", "c:1"]), [], asyncio.Future()

        async def connect_signer(node):
            tried.append(node)
            return await hanging if len(tried) == 1 else node.address

        router.connect_signer = connect_signer
        found = await presigned_store.SignerLink(router, random.Random(1))._open()
        assert found == tried[1].address != tried[0].address
        assert hanging.cancelled()

    asyncio.run(main())
