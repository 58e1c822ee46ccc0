"""`nokv.connect`: find the nodes of a cluster and connect a client to them."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Generator, Sequence
from functools import partial

from nokv.client.arguments import CacheDir, Size, checked
from nokv.client.cluster.certificate import follow_certificate
from nokv.client.cluster.core import ClientConfig, Core, FaultPoint, own_caller
from nokv.client.cluster.known_cluster import KnownCluster
from nokv.client.cluster.node_routing import Router, parse_cluster
from nokv.client.cluster.token_renewal import Renewal
from nokv.client.fs import AsyncClient
from nokv.client.paths import AnyPath, Components, components
from nokv.client.unawaited import Unawaited
from nokv.errors import NotSupported, TokenRefused
from nokv.objects.cache.disk import CacheSettings, find_cache
from nokv.objects.interface import ObjectStore
from nokv.settings.default_cluster import find_running
from nokv.types.formats import CONFINED_FORMAT
from nokv.types.values import Caller
from nokv.wire.clients import with_id
from nokv.wire.secret import TokenFile, both, find_token, is_scoped
from nokv.wire.tls import (
    TlsFiles,
    client_context,
    client_expires_s,
    connect_context,
    files_from_environment,
)


class Connecting(Unawaited):
    """A client that is not connected yet: enter it with `async with`, or await it and close it."""

    usage = (
        "write `async with nokv.connect(...) as fs:` or `fs = await nokv.connect(...)`; without"
        " asyncio, use nokv.connect_sync(...)"
    )

    def __init__(
        self,
        addresses: tuple[str, ...],
        config: ClientConfig,
        caller: Caller,
        cluster_id: str,
        tls: TlsFiles | None,
        token: str | TokenFile,
        store: ObjectStore | None,
        fault_point: FaultPoint | None,
        rng: random.Random | None,
        root: Components,
        cache: CacheSettings,
    ) -> None:
        self._addresses = addresses
        self._config = config
        self._caller = caller
        self._cluster_id = cluster_id
        self._tls = tls
        self._token = token
        self._store = store
        self._fault_point = fault_point
        self._rng = rng
        self._root = root
        self._cache = cache
        self._client: AsyncClient | None = None

    async def _connect(self, known: KnownCluster | None = None) -> AsyncClient:
        files = self._tls or files_from_environment()
        files = files and TlsFiles(*map(_absolute, files))
        expires_s = client_expires_s(files) if files else 0.0
        token = self._token
        secret = token.encode() if isinstance(token, str) else both(token.first, token.last)
        router = Router(
            self._addresses if known is None else known.addresses,
            cluster=self._cluster_id,
            agent=with_id(self._config.agent, self._config.client_id),
            rng=self._rng,
            tls=client_context(files) if files else None,
            renew_tls=None if files is None else partial(connect_context, files),
            token=secret,
        )
        core = Core(
            router,
            self._config,
            self._caller,
            store=self._store,
            disk=self._cache,
            fault_point=self._fault_point,
            rng=self._rng,
        )
        router.root = self._root
        renewal = Renewal(router, None if isinstance(token, str) else token, core.rng)
        try:
            await renewal.look()  # after a fork or a reload, the token may be an old one
            if known is not None:
                core.assume(known)
            await core.start()
            if is_scoped(secret):
                core.cancel_at_close(renewal.start())
            if files:
                following = follow_certificate(router.credential, files, expires_s)
                core.cancel_at_close(asyncio.create_task(following, name="nokv-certificate"))
            if self._root and not await core.speaks(CONFINED_FORMAT):
                message = "this cluster is too old to confine a client to a directory"
                raise NotSupported(message, hint="upgrade all nodes, or connect without root")
        except BaseException as error:
            if isinstance(error, TokenRefused):
                router.credential.note(secret, error)
            await core.close()
            raise
        return AsyncClient(core, core.options)

    def __await__(self) -> Generator[object, None, AsyncClient]:
        """Connect. The caller must close the client."""
        return self._connect().__await__()

    async def __aenter__(self) -> AsyncClient:
        """Connect; the client is closed at the end of the block."""
        self._client = await self._connect()
        return self._client

    async def __aexit__(self, *_: object) -> None:
        """Close the client."""
        assert self._client is not None
        await self._client.close()


def _absolute(path: str) -> str:
    return path and os.path.abspath(path)  # noqa: PTH100 - it resolves `..`


@checked
def connect(
    cluster: str | Sequence[str] | None = None,
    *,
    config: ClientConfig | None = None,
    caller: Caller | None = None,
    cluster_id: str = "",
    tls: TlsFiles | None = None,
    token: str | TokenFile = "",
    store: ObjectStore | None = None,
    fault_point: FaultPoint | None = None,
    rng: random.Random | None = None,
    root: AnyPath = "/",
    cache_dir: CacheDir | None = None,
    cache_size: Size | None = None,
) -> Connecting:
    """Connect to a cluster: `async with nokv.connect("127.0.0.1:7101,...") as fs:`.

    Args:
        cluster: addresses `host:port` of some of its nodes, as a sequence or separated by commas.
            None: the addresses in NOKV_CLUSTER, or the cluster started by `nokv up`.
        config: deadlines and limits.
        caller: the user and groups whose permissions apply; None: those of this process.
        cluster_id: refuse nodes of any other cluster.
        tls: the client's certificate and key, and the authority to trust. None: the files named by
            NOKV_TLS_CA, NOKV_TLS_CERT and NOKV_TLS_KEY, or no TLS if these are not set.
        token: an access token (`fs.tokens`), whose user then replaces `caller`; or the admin
            secret, for administration. Empty: the one in NOKV_TOKEN, or in the file of
            NOKV_TOKEN_FILE, if set. The client follows the renewals of that file. A token needs TLS
            or loopback, but no certificate.
        store: the object store; None: the volume's own, with the credentials of this process.
        fault_point: for tests: called at named points (`nokv.client.cluster.core.FaultPoint`).
        rng: random numbers for the delays between retries.
        root: refuse every path outside this directory, and every link that leads out of it, with
            OutsideRoot. Paths remain those of the whole namespace. Lists of snapshots, trash
            entries and events are not restricted.
        cache_dir: keep the contents that are read in this local directory, which processes and
            mounts share. None: the one in NOKV_CACHE_DIR, if set. Empty: no cache.
        cache_size: its limit, such as "100GiB". None: the one in NOKV_CACHE_SIZE, or else the limit
            that was last set for this directory. A new cache has 10 GiB.

    Raises:
        ConfigError: immediately if no cluster is named, or an address or the cache's size is
            wrong; when connecting if a TLS file is wrong.
        InvalidArgument: immediately if another argument is wrong.
        Unavailable: immediately if the cluster of `nokv up` is stopped; when connecting if no node
            answers in time.
        Overloaded: when connecting, if no node has room for this client before the deadline.
        TokenRefused: when connecting or later, if the token is unknown or has ended.
        WrongCluster: when connecting, if the nodes belong to another cluster.
        NotSupported: when connecting with `root`, if the cluster's state format lacks it.
    """
    addresses, cluster_id = find_cluster(cluster, cluster_id)
    config = ClientConfig() if config is None else config
    who = caller or own_caller()
    token = (token.strip() or find_token()) if isinstance(token, str) else token
    top = tuple(name for name in components(root) if name != b".")
    cache = find_cache(cache_dir, cache_size)
    return Connecting(
        addresses, config, who, cluster_id, tls, token, store, fault_point, rng, top, cache
    )


def find_cluster(
    cluster: str | Sequence[str] | None, cluster_id: str = ""
) -> tuple[tuple[str, ...], str]:
    """Return the addresses of a cluster's nodes and the expected cluster id; empty: any cluster.

    Without `cluster`, use NOKV_CLUSTER or the cluster started by `nokv up`, whose id is known.

    Raises:
        ConfigError: no cluster is named, or an address is wrong.
        Unavailable: the cluster of `nokv up` is stopped.
    """
    cluster = cluster if cluster is not None else os.environ.get("NOKV_CLUSTER") or None
    if cluster is None:
        local = find_running()
        cluster, cluster_id = local.addresses, cluster_id or local.cluster_id
    return parse_cluster(cluster if isinstance(cluster, str) else ",".join(cluster)), cluster_id
