"""A client for work of the worker that needs a session."""

from __future__ import annotations

from nokv.client.connect import Connecting, connect
from nokv.server.config import NodeConfig
from nokv.server.datadir import NodeFile
from nokv.server.keyring import read_keyring
from nokv.types.values import Caller
from nokv.wire.tls import TlsFiles


def connect_to(config: NodeConfig, identity: NodeFile) -> Connecting:
    """Return a client of the cluster of this node. Its caller is root."""
    tls = None
    if config.tls.enabled:
        tls = TlsFiles(config.tls.ca, config.tls.cert, config.tls.key)
    cluster = identity.cluster
    return connect(
        config.rpc.listen,
        caller=Caller(),
        cluster_id=cluster.cluster,
        tls=tls,
        token=read_keyring(config.data_dir, identity).current,
        cache_dir="",
    )
