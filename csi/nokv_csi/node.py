"""The service Node: checks the kubelet's requests, and passes them to the mounter."""

from __future__ import annotations

import asyncio
import os
import stat
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec
from google.protobuf.message import Message

from nokv.host.mounts import real_path
from nokv_csi import bind_mounts, options
from nokv_csi.errors import Busy, Code, Refusal, invalid
from nokv_csi.grpc_server import require
from nokv_csi.mounter_protocol import Examine, Mount, Publish, Reply, Request, Stage, Unstage
from nokv_csi.spec import csi_pb2 as csi
from nokv_csi.threads import in_thread

ANSWER_S: Final = 30.0
"""How long a call waits for a system call on a mount."""


class NoMounter(Refusal):
    """The mounter is not running, and so none of its mounts is."""


class Node:
    """Keeps no state and has no credentials, so it can restart at any time."""

    def __init__(self, node_id: str, mounter: str, volumes_max: int) -> None:
        self._node_id = node_id
        self._mounter = mounter
        self._volumes_max = volumes_max
        self._busy = Busy()

    async def node_get_capabilities(self, _: Message) -> Message:
        """Declare the optional calls. With VOLUME_MOUNT_GROUP the kubelet changes no owners."""
        kind = csi.NodeServiceCapability
        names = (
            *("STAGE_UNSTAGE_VOLUME", "GET_VOLUME_STATS", "GET_VOLUME_HEALTH"),
            *("VOLUME_MOUNT_GROUP", "SINGLE_NODE_MULTI_WRITER"),
        )
        return csi.NodeGetCapabilitiesResponse(
            capabilities=[kind(rpc=kind.RPC(type=name)) for name in names]
        )

    async def node_get_info(self, _: Message) -> Message:
        """Return the node's name, and how many volumes the scheduler may put on it."""
        return csi.NodeGetInfoResponse(
            node_id=self._node_id, max_volumes_per_node=self._volumes_max
        )

    async def node_stage_volume(self, request: csi.NodeStageVolumeRequest) -> Message:
        """Mount a volume for all its pods on this node."""
        require(request, "volume_id", "staging_target_path", "volume_capability")
        with self._busy(request.volume_id):
            await self._ask(Stage(_mount_of(request)[0]))
        return csi.NodeStageVolumeResponse()

    async def node_publish_volume(self, request: csi.NodePublishVolumeRequest) -> Message:
        """Give a pod the volume. Mount it first if the kubelet has skipped that."""
        require(request, "volume_id", "target_path", "volume_capability")
        if not request.staging_target_path:
            raise Refusal(Code.FAILED_PRECONDITION, "staging_target_path is missing")
        mount, access = _mount_of(request)
        target, group = _local(request.target_path), access.group
        is_read_only = request.readonly or access.is_read_only or bool(mount.source.snapshot)
        with self._busy(target):
            # If the mounter did this, a late bind could follow the pod's removal.
            bind_mounts.make_directory(target)
            try:
                await self._ask(Publish(mount, target, is_read_only, access.is_exclusive))
            except Refusal:
                with suppress(OSError):  # an earlier call has published it
                    bind_mounts.remove_directory(target)
                raise
            if group is not None and not is_read_only:
                await in_thread(f"chown of {target}", lambda: _share(target, group), ANSWER_S)
        return csi.NodePublishVolumeResponse()

    async def node_unpublish_volume(self, request: csi.NodeUnpublishVolumeRequest) -> Message:
        """Take the volume from a pod. This needs neither mount, mounter nor cluster."""
        require(request, "volume_id", "target_path")
        target = _local(request.target_path)
        with self._busy(target):
            bind_mounts.detach(target)
            bind_mounts.remove_directory(target)
        return csi.NodeUnpublishVolumeResponse()

    async def node_unstage_volume(self, request: csi.NodeUnstageVolumeRequest) -> Message:
        """End the mount, after it has stored everything."""
        require(request, "volume_id", "staging_target_path")
        staging = _local(request.staging_target_path)
        unstage = Unstage(request.volume_id, staging)
        with self._busy(request.volume_id):
            try:
                await self._ask(unstage)
            except NoMounter:
                bind_mounts.detach(staging)
                with suppress(NoMounter):  # one that has just started would mount it again
                    await self._ask(unstage)
        return csi.NodeUnstageVolumeResponse()

    async def node_get_volume_stats(self, request: csi.NodeGetVolumeStatsRequest) -> Message:
        """Return the limits and usage of bytes and entries, as df(1) shows them."""
        require(request, "volume_id", "volume_path")
        path = request.volume_path
        if not path.startswith("/") or bind_mounts.mount_at(path := _local(path)) is None:
            raise Refusal(Code.NOT_FOUND, f"no volume is mounted at {path}")
        found = await in_thread(f"statvfs of {path}", lambda: os.statvfs(path), ANSWER_S)
        n_bytes = csi.VolumeUsage(
            unit=csi.VolumeUsage.BYTES,
            total=found.f_blocks * found.f_frsize,
            used=(found.f_blocks - found.f_bfree) * found.f_frsize,
            available=found.f_bavail * found.f_frsize,
        )
        entries = csi.VolumeUsage(
            unit=csi.VolumeUsage.INODES,
            total=found.f_files,
            used=found.f_files - found.f_ffree,
            available=found.f_ffree,
        )
        return csi.NodeGetVolumeStatsResponse(usage=[n_bytes, entries])

    async def node_get_volume_health(self, request: csi.NodeGetVolumeHealthRequest) -> Message:
        """Report a mount that is down, and changes that write-back may have lost."""
        require(request, "volume_id")
        try:
            reply = await self._ask(Examine(request.volume_id))
        except NoMounter as error:
            reply = Reply(outage=str(error))
        health = csi.VolumeHealth(volume_id=request.volume_id)
        if reply.outage:
            health.health_statuses.add(
                status=csi.INACCESSIBLE, reason="MountDown", message=reply.outage
            )
        if reply.loss:
            health.health_statuses.add(
                status=csi.DATA_LOSS, reason="UnsyncedChangesLost", message=reply.loss
            )
        return csi.NodeGetVolumeHealthResponse(volume_health=health)

    async def _ask(self, request: Request) -> Reply:
        try:
            reader, writer = await asyncio.open_unix_connection(self._mounter)
        except FileNotFoundError, ConnectionRefusedError:
            message = f"the mounter does not run on node {self._node_id}: look at its pod"
            raise NoMounter(Code.UNAVAILABLE, message) from None
        line = b""
        with closing(writer), suppress(ConnectionError):
            writer.write(msgspec.json.encode(request) + b"\n")
            line = await reader.readline()
        if not line.endswith(b"\n"):
            raise Refusal(Code.UNAVAILABLE, "the mounter ended before it answered")
        reply = msgspec.json.decode(line, type=Reply)
        if reply.code is not None:
            raise Refusal(reply.code, reply.message)
        return reply


def _mount_of(
    request: csi.NodeStageVolumeRequest | csi.NodePublishVolumeRequest,
) -> tuple[Mount, options.Access]:
    source = options.source_of(request.volume_context)
    access = options.access_of(request.volume_capability, write_back=source.write_back)
    staging = _local(request.staging_target_path)
    return Mount(request.volume_id, staging, source, access.arguments), access


def _local(path: str) -> str:
    """Return a path of the kubelet as the table of mounts has it."""
    if not path.startswith("/") or "\0" in path:
        raise invalid(f"{path!r} is not an absolute path")
    return real_path(path)


def _share(target: str, group: int) -> None:
    """Let a group write to the volume's root. New files inherit the group; old ones keep theirs."""
    root, bits = Path(target), stat.S_ISGID | stat.S_IRWXG
    found = root.stat()
    if found.st_gid != group:
        os.chown(root, -1, group)
    if found.st_mode & bits != bits:
        root.chmod(stat.S_IMODE(found.st_mode) | bits)
