"""Creates a cluster whose nodes run in containers and reach each other by the containers' names.

    python -m nokv_campaign.create FOLDER ENDPOINT

does this for `deploy/compose.yaml`, unless the folder exists already.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from nokv.local import folder
from nokv.local.folder import NodePorts, Store

PEER, RPC, HTTP = 7201, 7101, 7301
"""Ports, the same in each container."""
LISTENS: Final = {"peer.listen": f"0.0.0.0:{PEER}", "rpc.listen": f"0.0.0.0:{RPC}"}
BUCKET: Final = "nokv"
CAMPAIGN: Final = "campaign"
"""The container of a campaign, which has all proxies."""


class Member(NodePorts):
    """A node that others reach by the name of its container."""

    __slots__ = ()

    @property
    def peer_address(self) -> str:
        """Address for the other nodes."""
        return f"node-{self.node}:{self.peer}"

    @property
    def rpc_address(self) -> str:
        """Address for clients."""
        return f"{CAMPAIGN}:{self.rpc_proxy}" if self.rpc_proxy else f"node-{self.node}:{self.rpc}"


def create(
    path: Path, members: Sequence[Member], endpoint: str, settings: Mapping[str, str | int | bool]
) -> None:
    """Create the files of a cluster with TLS, whose S3 server is at `endpoint`."""
    store = Store("s3", BUCKET, endpoint)
    folder.create(path, members, store=store, settings={**LISTENS, **settings}, tls=True)


def main() -> None:
    """Create a cluster of three nodes, or leave the one that exists as it is."""
    path, endpoint = Path(sys.argv[1]), sys.argv[2]
    if not path.exists():
        unfinished = path.with_name(f"{path.name}.new")
        shutil.rmtree(unfinished, ignore_errors=True)
        create(unfinished, [Member(node, PEER, RPC, HTTP) for node in (1, 2, 3)], endpoint, {})
        unfinished.rename(path)


if __name__ == "__main__":
    main()
