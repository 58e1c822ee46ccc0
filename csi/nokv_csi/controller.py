"""The service Controller: creates, expands and deletes volumes and snapshots through the SDK."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec
from google.protobuf.message import Message

from nokv.client import AsyncClient
from nokv.client.inner import at
from nokv.errors import InvalidArgument, NotFound, SnapshotGone
from nokv.types.commands import VersionIs
from nokv.types.views import SnapshotReply
from nokv_csi import options, volume_ids
from nokv_csi.errors import Busy, Code, Refusal, invalid
from nokv_csi.grpc_server import require
from nokv_csi.spec import csi_pb2 as csi
from nokv_csi.volume_ids import SNAPSHOT_PREFIX, Connect, Origin

DEFAULT_BYTES: Final = 1 << 30
"""The size of a volume if the request names none. Kubernetes always does."""
BYTES_PER_ENTRY: Final = 64 << 10
ENTRIES_MIN: Final = 100_000
ENTRIES_MAX: Final = 10_000_000
"""Without `maxEntries`, a volume gets one entry for each BYTES_PER_ENTRY, within these bounds."""

_LOG: Final = logging.getLogger("nokv.csi")


class Controller:
    """Keeps no state: each call connects, and finds what earlier ones did in the namespace."""

    def __init__(self, connect: Connect, root: str) -> None:
        self._connect = connect
        self._root = root
        self._busy = Busy()

    async def controller_get_capabilities(self, _: Message) -> Message:
        """Declare the optional calls."""
        kind = csi.ControllerServiceCapability
        names = (
            *("CREATE_DELETE_VOLUME", "CLONE_VOLUME", "EXPAND_VOLUME"),
            *("CREATE_DELETE_SNAPSHOT", "LIST_SNAPSHOTS", "SINGLE_NODE_MULTI_WRITER"),
        )
        return csi.ControllerGetCapabilitiesResponse(
            capabilities=[kind(rpc=kind.RPC(type=name)) for name in names]
        )

    # ------------------------------------------------------------ volumes

    async def create_volume(self, request: csi.CreateVolumeRequest) -> Message:
        """Create a workspace or a clone, or find the one that the same request created."""
        require(request, "name", "volume_capabilities")
        options.check_keys(request.mutable_parameters, (), "mutable parameter")
        content, wanted = request.volume_content_source, request.capacity_range
        source = content.snapshot.snapshot_id or content.volume.volume_id
        if request.HasField("volume_content_source") and not source:
            raise invalid("volume_content_source names neither a snapshot nor a volume")
        path = f"{self._root}/{volume_ids.plain_name(request.name)}"
        origin = _origin(path, source, request.parameters)
        for capability in request.volume_capabilities:
            options.access_of(capability, write_back=origin.write_back)
        _check_range(wanted)
        with self._busy(path):
            async with self._connect() as fs:
                if not await fs.exists(path):
                    await _create(fs, origin, content, wanted)
                size = (await fs.quota(path)).size_bytes_max
                if await volume_ids.origin_of(fs, path) != origin or not _fits(size, wanted):
                    message = f"{path} exists with another size, source or parameters"
                    raise Refusal(Code.ALREADY_EXISTS, message)
                switches = {"cache": origin.cache, "writeBack": origin.write_back}
                volume = csi.Volume(
                    volume_id=volume_ids.volume_id(fs, path),
                    capacity_bytes=size,
                    volume_context={key: "true" for key, is_on in switches.items() if is_on},
                    content_source=content if source else None,
                )
                return csi.CreateVolumeResponse(volume=volume)

    async def delete_volume(self, request: csi.DeleteVolumeRequest) -> Message:
        """Move a volume to the trash, if the driver created it."""
        require(request, "volume_id")
        with self._busy(_path_in(request.volume_id)):
            async with self._connect() as fs:
                path = volume_ids.path_of(fs, request.volume_id)
                if path and await volume_ids.origin_of(fs, path):
                    await fs.trash.put(path, missing_ok=True)
                    _LOG.info("moved %s to the trash", path)
                elif path and await fs.exists(path):
                    _LOG.warning("keeping %s, because it lacks its %s", path, volume_ids.ATTRIBUTE)
        return csi.DeleteVolumeResponse()

    async def controller_expand_volume(self, request: csi.ControllerExpandVolumeRequest) -> Message:
        """Raise the quota. Mounts see that at once."""
        require(request, "volume_id", "capacity_range")
        wanted = request.capacity_range
        _check_range(wanted)
        with self._busy(_path_in(request.volume_id)):
            async with self._connect() as fs:
                origin = await volume_ids.need(fs, request.volume_id)
                quota = await fs.quota(origin.path)
                size = max(quota.size_bytes_max, wanted.required_bytes)
                if not _fits(size, wanted):
                    message = f"the volume has {size} bytes, and cannot shrink"
                    raise Refusal(Code.OUT_OF_RANGE, message)
                if 0 < quota.size_bytes_max < size:  # 0: an operator has removed the limit
                    entries = quota.entries_max and max(quota.entries_max, _entries(origin, size))
                    await fs.set_quota(origin.path, entries=entries or None, size_bytes=size)
                    _LOG.info("expanded %s to %d bytes", origin.path, size)
        return csi.ControllerExpandVolumeResponse(capacity_bytes=size)

    async def validate_volume_capabilities(
        self, request: csi.ValidateVolumeCapabilitiesRequest
    ) -> Message:
        """Confirm the capabilities, or report why the volume lacks one."""
        require(request, "volume_id", "volume_capabilities")
        source = options.source_of(request.volume_context)
        async with self._connect() as fs:
            write_back = (await volume_ids.locate(fs, request.volume_id, source)).write_back
        reply = csi.ValidateVolumeCapabilitiesResponse
        try:
            for capability in request.volume_capabilities:
                options.access_of(capability, write_back=write_back)
        except Refusal as error:
            return reply(message=str(error))
        confirmed = reply.Confirmed(
            volume_context=request.volume_context, volume_capabilities=request.volume_capabilities
        )
        return reply(confirmed=confirmed)

    # ------------------------------------------------------------ snapshots

    async def create_snapshot(self, request: csi.CreateSnapshotRequest) -> Message:
        """Create a snapshot that never expires, or find the one that the same request created."""
        require(request, "name", "source_volume_id")
        options.check_keys(request.parameters, (), "parameter")
        name = SNAPSHOT_PREFIX + volume_ids.plain_name(request.name)
        with self._busy(name):
            async with self._connect() as fs:
                try:
                    found = await fs.snapshots.get(name)
                except NotFound:
                    path = (await volume_ids.need(fs, request.source_volume_id)).path
                    await fs.snapshots.create(path, name, hold=True)
                    _LOG.info("created snapshot %s of %s", name, path)
                    found = await fs.snapshots.get(name)
                if volume_ids.volume_id(fs, found.path_text) != request.source_volume_id:
                    message = f"snapshot {name} exists, and shows {found.path_text}"
                    raise Refusal(Code.ALREADY_EXISTS, message)
                return csi.CreateSnapshotResponse(snapshot=await _describe(fs, found))

    async def delete_snapshot(self, request: csi.DeleteSnapshotRequest) -> Message:
        """Delete a snapshot, if the driver created it. Its clones remain."""
        require(request, "snapshot_id")
        async with self._connect() as fs:
            name = volume_ids.snapshot_name(fs, request.snapshot_id)
            if name != request.snapshot_id and name.startswith(SNAPSHOT_PREFIX):
                with self._busy(name), suppress(NotFound, InvalidArgument):
                    await fs.snapshots.delete(name)
                    _LOG.info("deleted snapshot %s", name)
        return csi.DeleteSnapshotResponse()

    async def list_snapshots(self, request: csi.ListSnapshotsRequest) -> Message:
        """List the driver's snapshots by name, or find any snapshot by its id."""
        after, limit = request.starting_token, request.max_entries
        if limit < 0:
            raise invalid(f"max_entries must not be negative, got {limit}")
        if after and not after.startswith(SNAPSHOT_PREFIX):
            raise Refusal(Code.ABORTED, f"{after!r} is not a token of this driver")
        async with self._connect() as fs:
            rows: list[SnapshotReply] = []
            if request.snapshot_id:
                with suppress(NotFound, InvalidArgument):
                    rows = [
                        await fs.snapshots.get(volume_ids.snapshot_name(fs, request.snapshot_id))
                    ]
            else:
                rows = [x for x in await fs.snapshots.list() if x.name.startswith(SNAPSHOT_PREFIX)]
            rows = [
                row
                for row in rows
                if row.name > after
                and request.source_volume_id in {"", volume_ids.volume_id(fs, row.path_text)}
            ]
            reply = csi.ListSnapshotsResponse()
            if 0 < limit < len(rows):
                rows, reply.next_token = rows[:limit], rows[limit - 1].name
            for row in rows:
                with suppress(SnapshotGone):
                    reply.entries.add(snapshot=await _describe(fs, row))
            return reply


def _origin(path: str, source: str, parameters: Mapping[str, str]) -> Origin:
    options.check_keys(parameters, ("cache", "writeBack", "maxEntries"), "parameter")
    cache, write_back = (options.is_on(parameters, key) for key in ("cache", "writeBack"))
    return Origin(path, source, cache, write_back, options.max_entries(parameters))


def _path_in(volume_id: str) -> str:
    return volume_id.partition(":")[2] or volume_id


def _check_range(wanted: csi.CapacityRange) -> None:
    least, most = wanted.required_bytes, wanted.limit_bytes
    if min(least, most) < 0 or 0 < most < least:
        raise invalid(f"no size is at least {least} and at most {most} bytes")


def _fits(size: int, wanted: csi.CapacityRange) -> bool:
    return wanted.required_bytes <= size <= (wanted.limit_bytes or size)


def _entries(origin: Origin, size: int) -> int:
    return origin.max_entries or min(max(size // BYTES_PER_ENTRY, ENTRIES_MIN), ENTRIES_MAX)


async def _create(
    fs: AsyncClient, origin: Origin, content: csi.VolumeContentSource, wanted: csi.CapacityRange
) -> None:
    """Prepare a volume under a hidden name, so that it appears with its quota and attribute."""
    root, _, name = origin.path.rpartition("/")
    hidden = f"{root}/.new-{name}"
    await fs.mkdir(root or "/", parents=True, exist_ok=True)
    await fs.remove_tree(hidden, missing_ok=True)  # of an interrupted call
    if content.HasField("snapshot"):
        snapshot = await fs.snapshots.get(volume_ids.snapshot_name(fs, origin.source))
        made = await fs.clone(snapshot.path, hidden, at=snapshot.name)
    elif content.HasField("volume"):
        made = await fs.clone((await volume_ids.need(fs, origin.source)).path, hidden)
    else:
        made = await fs.workspaces.create(hidden)
    used = await fs.usage(hidden)
    size = wanted.required_bytes or wanted.limit_bytes or max(DEFAULT_BYTES, used.bytes)
    entries = _entries(origin, size)
    if used.bytes > size or used.entries > entries:  # the cluster would accept such a quota
        await fs.remove_tree(hidden)
        message = (
            f"the source has {used.bytes} bytes in {used.entries} entries, but the volume would"
            f" allow {size} bytes in {entries}: request more storage, or raise maxEntries"
        )
        raise Refusal(Code.OUT_OF_RANGE, message)
    await fs.set_quota(hidden, entries=entries, size_bytes=size)
    await fs.setxattr(hidden, volume_ids.ATTRIBUTE, msgspec.json.encode(origin))
    prepared = await fs.stat(hidden)
    if prepared.view != made.view:
        raise Refusal(Code.ABORTED, f"another controller is creating {origin.path}")
    unchanged = VersionIs(at(hidden), prepared.version)
    await fs.rename(hidden, origin.path, replace=False, predicates=(unchanged,))
    _LOG.info("created %s with %d bytes and %d entries", origin.path, size, entries)


async def _describe(fs: AsyncClient, snapshot: SnapshotReply) -> csi.Snapshot:
    """Return a snapshot with the size that a volume needs to restore it."""
    seconds, nanos = divmod(snapshot.created_wall_ns, 10**9)
    return csi.Snapshot(
        snapshot_id=volume_ids.snapshot_id(fs, snapshot.name),
        source_volume_id=volume_ids.volume_id(fs, snapshot.path_text),
        size_bytes=(await fs.at(snapshot.name).usage(snapshot.path)).bytes,
        creation_time={"seconds": seconds, "nanos": nanos},
        ready_to_use=True,
    )
