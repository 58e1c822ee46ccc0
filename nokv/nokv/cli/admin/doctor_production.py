"""`nokv doctor --production`: the points of the production checklist that a trial may miss."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.cli.admin.doctor_local import Finding
from nokv.cli.connection import node_token
from nokv.errors import NokvError
from nokv.types.formats import RELEASED_FORMATS

if TYPE_CHECKING:
    from nokv.client.cluster.status import NodeStatus
    from nokv.server.config import NodeConfig


def findings(config: NodeConfig, folder: Path) -> Iterator[Finding]:
    """Check a running node, whose settings are in `folder`, and its cluster."""
    try:
        yield from _of_node(config, folder)
        yield from _of_cluster(asyncio.run(_look(config)))
    except NokvError as error:
        yield Finding("failure", "production", error.message, error.hint)
    except OSError as error:
        advice = "run this on an initialised node, as root or as its user"
        yield Finding("failure", "production", str(error), advice)


def _point(subject: str, holds: object, text: str, advice: str) -> Finding:
    return Finding("ok", subject, text) if holds else Finding("failure", subject, text, advice)


def _of_node(config: NodeConfig, folder: Path) -> Iterator[Finding]:
    from nokv.server.datadir import IDENTITY_FILE, KEYRING_FILE

    for subject, is_on, setting in (
        ("TLS", config.tls.enabled, "[tls]"),
        ("collector", config.worker.enabled, "worker.enabled = true"),
        ("backup schedule", config.backup.every_ms, 'backup.every_ms = "1d"'),
        ("metrics", config.http.listen, "http.listen"),
    ):
        yield _point(subject, is_on, "on" if is_on else "off", f"set {setting} on each node")

    data = Path(config.data_dir)
    is_own = data.stat().st_dev != Path("/").stat().st_dev
    text = f"{data} is {'not on' if is_own else 'on'} the root filesystem"
    yield _point("own disk", is_own, text, "stop the node, and move it to a disk of its own")

    private = (data / IDENTITY_FILE, data / KEYRING_FILE, folder / "environment")
    flaws = [f"all users may read {one}" for one in private if _is_public(one)]
    places = dict.fromkeys([folder, Path(config.tls.ca).parent if config.tls.ca else folder])
    strays = [place / name for place in places for name in ("ca.key", "join.json")]
    flaws += [f"{one} is on this node" for one in strays if one.exists()]
    text = "; ".join(flaws) or "no file in the usual places exposes one"
    advice = "close such files with chmod o-r, delete join files, and keep ca.key off the nodes"
    yield _point("secrets", not flaws, text, advice)


def _is_public(path: Path) -> bool:
    return path.exists() and bool(path.stat().st_mode & stat.S_IROTH)


async def _look(config: NodeConfig) -> dict[int, list[NodeStatus]]:
    from nokv.client.cluster.status import look, look_at_others

    token = node_token(config)
    seen = await look(config.rpc.address, token=token)
    return {0: seen} | await look_at_others(seen, token=token)


def _of_cluster(shards: dict[int, list[NodeStatus]]) -> Iterator[Finding]:
    from nokv.wire.address import is_loopback, parse_address

    for shard, seen in shards.items():
        leader = next((one for one in seen if one.status and one.status.role == "leader"), None)
        if not (leader and leader.status and leader.hello and leader.hello.volume):
            text = f"not checked: no leader of shard {shard} answers"
            yield Finding("failure", "voters", text, "start this node and the others")
            continue
        status, volume = leader.status, leader.hello.volume
        peers = [one.configured_peer or one.peer for one in status.members if one.voter]
        hosts = [
            "localhost" if is_loopback(host) else host for host, _ in map(parse_address, peers)
        ]
        text = f"shard {shard} has them on {', '.join(hosts)}"
        advice = "run at least three, each on a machine of its own"
        yield _point("voters", len(set(hosts)) == len(hosts) >= 3, text, advice)
        if shard:
            continue

        is_released = status.format in RELEASED_FORMATS
        text = f"state format {status.format} is {'released' if is_released else 'a draft'}"
        yield _point("release", is_released, text, "use a release: later builds may refuse a draft")

        is_safe = volume.kind != "local" and not volume.endpoint.lower().startswith("http:")
        text = f"the store is {'' if is_safe else 'not '}a bucket with HTTPS"
        yield _point(
            "bucket", is_safe, text, "copy it to one, and restore bucket:latest from there"
        )
