"""Checks of `nokv doctor` on a running cluster: nodes, disks, clocks, object store, backups."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from nokv.cli import output
from nokv.cli.admin.doctor_local import Finding, replacing
from nokv.cli.admin.status import lacks_space, scan_age
from nokv.cli.connection import guard_exported_secret
from nokv.cli.namespace.retention import retaining
from nokv.cli.namespace.snapshot_schedule import problem_of
from nokv.errors import ConfigError, NokvError, TokenRefused, Unavailable
from nokv.types.formats import HISTORY_FORMAT, MOUNT_CACHES_FORMAT
from nokv.types.reads import (
    BackupRow,
    BackupsReply,
    GetOrigin,
    GetUsage,
    ListBackups,
    OriginReply,
    UsageReply,
    VolumeReply,
)
from nokv.types.values import At

if TYPE_CHECKING:
    from nokv.client.cluster.status import NodeStatus
    from nokv.client.fs import AsyncClient
    from nokv.client.tokens import TokenInfo
    from nokv.objects.interface import ObjectStore

OnFinding = Callable[[Finding], None]

SKEW_NS_MAX: Final = 2_000_000_000
"""A larger difference makes file times wrong. At 10 s the leader clamps the times."""
LAG_ENTRIES_MAX: Final = 10_000
FREE_BYTES_MIN: Final = 1 << 30
SLOW_READ_S: Final = 0.4
SLOW_READS: Final = 3
"""The cluster is slow if so many reads in a row take SLOW_READ_S."""
PROBE: Final = "doctor/probe"
NEW_S: Final = 10.0
"""How long a new cluster may take to create its bucket and mark it."""
STORE_S: Final = 15.0
"""Timeout of three small requests. A slower store is unusable."""
REQUEST_S: Final = 5.0
"""How long one of them is retried, so that its failure names the cause."""


def run(
    cluster: str,
    on_finding: OnFinding,
    *,
    cluster_id: str = "",
    backup_every_ms: int = 0,
    token: str = "",
) -> None:
    """Check the nodes, then their object store and the backups.

    Args:
        cluster: addresses of the nodes.
        on_finding: receives each finding.
        cluster_id: treat nodes of any other cluster as unreachable; empty: accept any.
        backup_every_ms: interval of scheduled backups; 0: there is no schedule.
        token: the admin secret; empty: the one that the environment names, if any.
    """
    guard_exported_secret()
    asyncio.run(_run(cluster, on_finding, cluster_id, backup_every_ms, token))


async def _run(
    cluster: str, on_finding: OnFinding, cluster_id: str, backup_every_ms: int, token: str
) -> None:
    from nokv.client.cluster.status import has_quorum, look, look_at_others
    from nokv.wire.secret import token_from_environment

    try:
        token = token or token_from_environment()
        seen = await look(cluster, cluster_id, token=token)
    except (ConfigError, TokenRefused) as error:
        on_finding(Finding("failure", "cluster", error.message, error.hint))
        return
    answered = [one for one in seen if one.status is not None]
    if _are_all_members(answered):
        for one in seen:
            if one.status is None:
                text = "no answer, but all members answer at other addresses"
                advice = "if its node was removed, take it out of NOKV_CLUSTER or --cluster"
                on_finding(Finding("warning", f"address {one.address}", text, advice))
        seen = answered
    findings = [_node(one, has_majority=has_quorum(seen)) for one in seen]
    if answered:  # without a majority, that is the cause of the nodes' troubles
        findings.insert(len(findings) if has_quorum(seen) else 0, _quorum(seen))
    for finding in findings:
        on_finding(finding)
    if not answered:
        return
    serving = [0]
    try:
        for shard, found in (await look_at_others(seen, cluster_id, token)).items():
            on_finding(_quorum(found, f"shard {shard}"))
            if has_quorum(found):
                serving.append(shard)
            for one in found:
                if one.status is None:
                    subject, advice = f"shard {shard} at {one.address}", "read that node's log"
                    on_finding(Finding("failure", subject, f"no answer: {one.error}", advice))
                elif has_quorum(found) and (text := one.trouble or one.warning):
                    subject = f"shard {shard} on node {one.status.node}"
                    on_finding(
                        Finding("failure" if one.needs_operator else "warning", subject, text)
                    )
    except Unavailable as error:
        on_finding(Finding("failure", "shards", error.message, "repair shard 0 first"))
    for finding in (*_lags(seen), *_disks(seen), *_one_cluster(answered)):
        on_finding(finding)
    on_finding(_clocks(answered))
    if has_quorum(seen):
        await _round_trips(cluster, on_finding, backup_every_ms, token, serving)


def _are_all_members(answered: list[NodeStatus]) -> bool:
    """Return whether every member that the leader knows has answered."""
    found = [one.status for one in answered if one.status is not None]
    members = {member.node for one in found if one.role == "leader" for member in one.members}
    return bool(members) and members <= {one.node for one in found}


def _node(one: NodeStatus, *, has_majority: bool = True) -> Finding:
    if one.status is None:
        text, advice = "no answer", "check the address, start the node, or read its log"
        if one.node:
            text += f" from node {one.node}"
            advice = "run nokv doctor on its machine"
            if has_majority:
                advice += f"; if that is lost, {replacing(one.node)}"
        subject = f"node at {one.address}"
        return Finding("failure", subject, f"{text}: {one.error}", one.advice or advice)
    subject = f"node {one.status.node} at {one.address}"
    if one.needs_operator:
        return Finding("failure", subject, one.trouble or one.warning)
    if one.status.health is not None and one.status.health.is_quarantined:
        return Finding("warning", subject, one.trouble)
    if one.trouble:
        return Finding("failure", subject, f"not ready: {one.trouble}", "read its log")
    if one.warning:
        return Finding("warning", subject, one.warning)
    text = f"{one.status.role} in term {one.status.term}, build {one.status.build}"
    if one.scan_age_s is not None:
        text += f", state scanned {scan_age(one)}"
    return Finding("ok", subject, text)


def _quorum(seen: list[NodeStatus], subject: str = "quorum") -> Finding:
    from nokv.client.cluster.status import has_quorum

    for one in seen:
        if one.status is not None and one.status.role == "leader":
            cut = [str(peer.node) for peer in one.status.peers if not peer.connected]
            text = f"node {one.status.node} leads"
            if not has_quorum(seen):
                advice = "start the other nodes: without a majority nothing is committed"
                return Finding("failure", subject, f"{text} without a majority", advice)
            if cut:
                advice = "start them, or repair the network between the nodes"
                text += f", but cannot reach node {', '.join(cut)}"
                return Finding("warning", subject, text, advice)
            if sum(member.voter for member in one.status.members) == 2:
                advice = "add a third: nokv member add"
                return Finding("warning", subject, f"{text}; two voters survive no failure", advice)
            return Finding("ok", subject, f"{text} and reaches all others")
    silent = {one.address for one in seen if one.status is None}
    found = [one.status for one in seen if one.status is not None]
    voters = {member.node for one in found for member in one.members if member.voter}
    missing = sorted(voters - {one.node for one in found})
    is_new = all(one.hello is None or one.hello.volume is None for one in seen)
    if missing and 2 * len(missing) >= len(voters) and not is_new:
        text = f"a majority is missing: no answer from node {', '.join(map(str, missing))}"
        return Finding("failure", subject, text, "on their machines, run: systemctl start nokv")
    for status in (one.status for one in seen if one.status is not None):
        if status.leader_address in silent:
            text = f"the nodes follow node {status.leader}, which does not answer"
            advice = "unless it has just stopped, correct its address: [members] in node.toml"
            return Finding("failure", subject, f"{text} at {status.leader_address}", advice)
    needed = "all nodes, which must meet once" if is_new else "a majority of the nodes"
    advice = f"start {needed}, and check that their peer ports are reachable"
    return Finding("failure", subject, "no node leads", advice)


def _lags(seen: list[NodeStatus]) -> list[Finding]:
    commit = max(one.status.commit_index for one in seen if one.status is not None)
    found, follow = [], []
    for one in seen:
        if one.status is None or one.trouble:
            continue
        lag = commit - one.status.applied_index
        if lag > LAG_ENTRIES_MAX:
            advice = "check its disk with nokv doctor --dir, and its processor load"
            text = f"{lag} entries behind"
            found.append(Finding("warning", f"node {one.status.node}", text, advice))
        else:
            follow.append(one)
    if len(follow) == len(seen):
        return [Finding("ok", "lag", "all nodes are up to date")]
    if not found:
        text = f"{len(follow)} of {len(seen)} nodes are up to date"
        found.append(Finding("warning", "lag", text, "repair the nodes that are not ready"))
    return found


def _disks(seen: list[NodeStatus]) -> list[Finding]:
    found, others = [], []
    unknown = 0
    for one in seen:
        if one.status is None or one.free_bytes is None:
            unknown += 1
        elif lacks_space(one):
            advice = "free space there: writes are refused unless a majority has it"
            if one.free_bytes >= one.status.reserve_bytes:
                advice = "free space on the other nodes, or lower disk.reserve_bytes on this one"
            text = f"{output.size(one.free_bytes)} free for metadata; {lacks_space(one)}"
            found.append(Finding("failure", f"node {one.status.node}", text, advice))
        elif one.free_bytes < FREE_BYTES_MIN:
            advice = "free disk space on this node before it falls below the reserve"
            text = f"{output.size(one.free_bytes)} free for metadata"
            found.append(Finding("warning", f"node {one.status.node}", text, advice))
        if one.status is not None and one.status.slow_disk:
            advice = "writes wait for this disk: move other programs to another one"
            text = f"a sync of its log takes {one.status.recent_sync_ns / 1e6:.0f} ms"
            others.append(Finding("warning", f"node {one.status.node}", text, advice))
    reserves = {one.status.reserve_bytes for one in seen if one.status is not None} - {0}
    if len(reserves) > 1:
        text = f"the nodes have different reserves: {', '.join(map(output.size, sorted(reserves)))}"
        advice = "give all the same disk.reserve_bytes, because the leader applies its own to all"
        others.append(Finding("warning", "metadata disks", text, advice))
    if not found:
        text = "enough free space on every node"
        if unknown:
            text = (
                f"enough free space on {len(seen) - unknown} of {len(seen)} nodes, others unknown"
            )
        found.append(Finding("ok", "metadata disks", text))
    return found + others


def _one_cluster(answered: list[NodeStatus]) -> list[Finding]:
    names = {one.status.cluster for one in answered if one.status is not None}
    builds = {one.status.build for one in answered if one.status is not None}
    found = []
    if len(names) > 1:
        advice = "name only nodes of one cluster"
        text = f"the nodes belong to {len(names)} clusters: {', '.join(sorted(names))}"
        found.append(Finding("failure", "cluster", text, advice))
    if len(builds) > 1:
        advice = "normal during an upgrade: upgrade the other nodes"
        found.append(Finding("warning", "versions", ", ".join(sorted(builds)), advice))
    return found


def _clocks(answered: list[NodeStatus]) -> Finding:
    """Compare the clocks of the nodes with each other and with this machine."""
    skews = {one.status.node: one.skew_ns for one in answered if one.status is not None}
    spread_ns = max(*skews.values(), 0) - min(*skews.values(), 0)
    text = ", ".join(f"node {node} {skew / 1e6:+.1f} ms" for node, skew in sorted(skews.items()))
    if spread_ns > SKEW_NS_MAX:
        advice = "run NTP on the nodes and here: timedatectl; file times follow the leader's clock"
        return Finding("warning", "clocks", f"compared to this machine: {text}", advice)
    return Finding("ok", "clocks", f"compared to this machine: {text}")


# ---------------------------------------------------------------- a read, and the object store


async def _round_trips(
    cluster: str, on_finding: OnFinding, backup_every_ms: int, token: str, shards: list[int]
) -> None:
    from nokv.client.connect import connect

    try:
        async with connect(cluster, token=token) as fs:
            if (own := await fs.tokens.own()) is not None:
                await _with_token(fs, own, on_finding)
                return
            on_finding(await _read(fs))
            started_s = time.perf_counter()
            await fs.session_id()
            took_ms = (time.perf_counter() - started_s) * 1e3
            on_finding(Finding("ok", "commit", f"opening a session took {took_ms:.1f} ms"))
            on_finding(await _volume_store(fs.volume))
            await _defaults(fs, on_finding)
            origin = await fs.core.read(GetOrigin(), OriginReply)
            if not origin.adopted:
                advice = "if its original is permanently gone: nokv volume adopt"
                on_finding(
                    Finding("warning", "volume", "it is restored, and frees no space", advice)
                )
            fs.core.shards.on_silent = lambda _: None  # such a shard has its own finding
            on_finding(await _continuous(fs, shards))
            for row in await fs.schedules.list():
                if row.state != "active":
                    on_finding(Finding("warning", "schedule", *problem_of(row)))
            async for text, advice in retaining(fs):
                on_finding(Finding("warning", "snapshots", text, advice))
            kept = await fs.core.read(ListBackups(), BackupsReply)
            for finding in _backups(kept.rows, time.time_ns(), backup_every_ms):
                on_finding(finding)
    except NokvError as error:
        on_finding(Finding("failure", "cluster", error.message, error.hint))


async def _read(fs: AsyncClient) -> Finding:
    """Time a read of shard 0. It needs no disk, so a slow one shows a busy leader or network."""
    times_s: list[float] = []
    while len(times_s) < SLOW_READS and min(times_s, default=SLOW_READ_S) >= SLOW_READ_S:
        started_s = time.perf_counter()
        counts = await fs.core.read(GetUsage(At()), UsageReply)
        times_s.append(time.perf_counter() - started_s)
    text = f"a linearizable read took {min(times_s) * 1e3:.1f} ms"
    if min(times_s) >= SLOW_READ_S:
        text += ", so the leader lacks processor time, or the network is slow"
        advice = "run top on the leader's machine, and find busy clients: nokv status --clients"
        return Finding("failure", "read", text, advice)
    return Finding("ok", "read", f"{text}; {counts.entries} entries, {output.size(counts.bytes)}")


async def _defaults(fs: AsyncClient, on_finding: OnFinding) -> None:
    """Name the settings that are off, although new volumes have them."""
    from nokv.client.versions.moments import keeps_history

    if fs.core.router.format >= MOUNT_CACHES_FORMAT and not fs.volume.mount_caches:
        text = "off; if no machine's clock stops, speed up mounts: nokv volume caches on"
        on_finding(Finding("ok", "caches", text))
    if fs.core.router.format >= HISTORY_FORMAT and not await keeps_history(fs.core):
        text = "off; to let users get removed files back: nokv volume history on"
        on_finding(Finding("ok", "history", text))


async def _with_token(fs: AsyncClient, own: TokenInfo, on_finding: OnFinding) -> None:
    """Check what a token may do. It has no keys of the object store, and sees no backups."""
    end = "never ends" if own.left_s is None else f"ends in {output.duration(own.left_s)}"
    on_finding(Finding("ok", "token", f"{own.name} has the rights of uid {own.uid}, and {end}"))
    for scope in own.scopes:
        if scope.place:
            on_finding(Finding("ok", f"{scope.kind} scope", output.shown(scope.place)))
        else:
            advice = "if you need it, ask the operator to restore it, or for another token"
            text = "it was removed, or is in the trash"
            on_finding(Finding("warning", f"{scope.kind} scope", text, advice))
    started_s = time.perf_counter()
    await fs.session_id()
    took_ms = (time.perf_counter() - started_s) * 1e3
    on_finding(Finding("ok", "commit", f"opening a session took {took_ms:.1f} ms"))
    on_finding(
        await _store_with_token(fs, f"/.nokv/token-{own.label}/doctor-{os.urandom(8).hex()}")
    )


async def _store_with_token(fs: AsyncClient, path: str) -> Finding:
    """Write, read and remove a file that is too large to lie in the metadata."""
    data = os.urandom(fs.volume.inline_max + 1)
    try:
        async with asyncio.timeout(STORE_S):
            await fs.write_bytes(path, data)
            await fs.read_bytes(path)
            await fs.unlink(path)
    except NokvError as error:
        return Finding("failure", "store", error.message, error.hint)
    except TimeoutError:
        advice = "ask the operator to run nokv doctor on a node"
        return Finding("failure", "store", f"it did not answer within {STORE_S:g} s", advice)
    return Finding("ok", "store", "a file was written and read without keys")


async def _continuous(fs: AsyncClient, shards: list[int]) -> Finding:
    """Check that the bucket can restore these shards. A lag has a finding of its own."""
    from nokv.client.cluster.continuous_backup import read_switch, stream_status

    subject = "continuous backup"
    if not (switch := await read_switch(fs.core)).is_on:
        text = "it is off, so the bucket alone cannot restore recent work"
        return Finding("warning", subject, text, "nokv backup continuous on")
    for shard in shards:
        one = await stream_status(await fs.core.shards.core(shard))
        if one.problem or one.switch != switch or not one.shipped_index:
            text = one.problem or "no backup is confirmed in the bucket yet"
            where = f"shard {shard}: " if shard else ""
            return Finding("warning", subject, where + text, "see nokv backup status")
    return Finding("ok", subject, "it is on")


def _backups(rows: tuple[BackupRow, ...], now_ns: int, every_ms: int) -> list[Finding]:
    """Compare the age of the newest complete backup with the schedule."""
    made = [row.created_wall_ns for row in rows if row.complete and not row.ended_cluster_ns]
    if not made:
        text, late = "there is no complete backup", every_ms > 0
    else:
        age_ns = max(0, now_ns - max(made))
        text = f"the newest complete backup is {age_ns / 3.6e12:.1f} h old"
        late = every_ms > 0 and age_ns > 2 * every_ms * 1_000_000
    if late:
        advice = "find the reason in the leader's log, or run nokv backup create"
        text += f"; one is scheduled every {output.duration(every_ms / 1000)}"
        return [Finding("warning", "backups", text, advice)]
    return [Finding("ok", "backups", text)] if made else []


async def check_store(cluster: str, token: str = "") -> Finding:
    """Check that this process can use a cluster's object store. The cluster may be new.

    Raises:
        NokvError: the cluster does not answer.
    """
    from nokv.client.connect import connect

    async with connect(cluster, token=token) as fs:
        return await _volume_store(fs.volume, NEW_S)


async def _volume_store(volume: VolumeReply, patience_s: float = 0.0) -> Finding:
    from nokv.objects.retry import RetryPolicy
    from nokv.objects.stores.open import as_reached, open_store

    place = "/".join(part for part in (volume.endpoint.rstrip("/"), volume.bucket) if part)
    subject = f"{volume.kind} store {place}"
    try:
        store = open_store(
            as_reached(volume), RetryPolicy(deadline_s=REQUEST_S), kms_key=volume.kms_key or ""
        )
    except NokvError as error:
        return Finding("failure", subject, error.message, error.hint)
    try:
        async with asyncio.timeout(STORE_S):
            found = await _store(store, subject, volume.volume, patience_s)
            if volume.kind != "local" or found.level != "ok":
                return found
            free = (await asyncio.to_thread(shutil.disk_usage, volume.bucket)).free
            if free < FREE_BYTES_MIN:
                advice = (
                    "free space on its disk; nokv gc status shows what deleted files still take"
                )
                return Finding("warning", subject, f"only {output.size(free)} free", advice)
            return Finding("ok", subject, f"{found.text}; {output.size(free)} free")
    except TimeoutError:
        advice = "check the endpoint and the network"
        return Finding("failure", subject, f"no answer in {STORE_S:g} s", advice)
    finally:
        await store.close()


async def _store(store: ObjectStore, subject: str, volume: str, patience_s: float) -> Finding:
    """Put, get and delete an object whose name no volume uses."""
    from nokv.objects.volume_marker import await_volume

    name = f"{PROBE}-{os.urandom(8).hex()}"
    data = os.urandom(4096)
    try:
        await await_volume(store, volume, patience_s)
        started_s = time.perf_counter()
        await store.put(name, data)
        back = await store.get(name)
        left = await store.delete([name])
    except NokvError as error:
        advice = error.hint or "check endpoint, bucket, and the credentials of this process"
        return Finding("failure", subject, error.message, advice)
    if back != data:
        return Finding("failure", subject, "it returned wrong data", "do not use this store")
    if left:
        reason = str(next(iter(left.values())))
        return Finding("failure", subject, f"delete failed: {reason}", "allow s3:DeleteObject")
    took_ms = (time.perf_counter() - started_s) * 1e3
    return Finding("ok", subject, f"put, get and delete of 4 KiB took {took_ms:.1f} ms")
