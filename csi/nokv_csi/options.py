"""Checks what users write: parameters, attributes of volumes, access modes and mount options."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from nokv_csi.errors import invalid
from nokv_csi.mounter_protocol import Source
from nokv_csi.spec.csi_pb2 import VolumeCapability

Mode: Final = VolumeCapability.AccessMode
ONE_NODE: Final = {
    Mode.SINGLE_NODE_WRITER,
    Mode.SINGLE_NODE_READER_ONLY,
    Mode.SINGLE_NODE_SINGLE_WRITER,
    Mode.SINGLE_NODE_MULTI_WRITER,
}
READERS: Final = {Mode.SINGLE_NODE_READER_ONLY, Mode.MULTI_NODE_READER_ONLY}

IGNORED_KEYS: Final = ("csi.storage.k8s.io/", "storage.kubernetes.io/")
"""Prefixes of the keys that Kubernetes adds."""

FLAGS: Final = (
    "noexec",
    "uncached",
    "cache-metadata",
    "no-cache-metadata",
    "cache-locks",
    "no-cache-locks",
)
DURATIONS: Final = ("absent-ttl", "wait")
"""These two lists are passed to `nokv mount`. Its other options name files, or use up memory."""
GENERIC: Final = ("ro", "rw", "noatime", "nodev", "nosuid")
"""Apart from `ro`, they describe every mount."""


class Access(NamedTuple):
    """How pods use a volume."""

    arguments: tuple[str, ...]
    """For `nokv mount`."""
    is_read_only: bool
    is_exclusive: bool
    """Whether only one pod may use it."""
    group: int | None
    """The pod's `fsGroup`."""


def check_keys(values: Mapping[str, str], known: Collection[str], what: str) -> None:
    """Refuse keys that have no meaning, because they are probably misspelled."""
    for key in sorted(values):
        if key not in known and not key.startswith(IGNORED_KEYS):
            raise invalid(f"unknown {what} {key!r}; known: {', '.join(known) or 'none'}")


def is_on(values: Mapping[str, str], key: str) -> bool:
    """Return the value of a switch, which is off by default."""
    value = values.get(key, "false")
    if value not in {"true", "false"}:
        raise invalid(f'{key} must be "true" or "false", got {value!r}')
    return value == "true"


def max_entries(parameters: Mapping[str, str]) -> int:
    """Return the parameter `maxEntries`; 0 without it."""
    value = parameters.get("maxEntries")
    if value is not None and not re.fullmatch(r"[1-9][0-9]{0,17}", value):
        raise invalid(f'maxEntries must be a number above 0, such as "1000000", got {value!r}')
    return int(value or 0)


def source_of(attributes: Mapping[str, str]) -> Source:
    """Return what the attributes of a PersistentVolume ask for."""
    check_keys(attributes, ("path", "snapshot", "cache", "writeBack"), "volume attribute")
    path, snapshot = attributes.get("path"), attributes.get("snapshot")
    if path is not None and (not path.startswith("/") or "\0" in path or ".." in path.split("/")):
        raise invalid(f"path must begin with / and contain no .., got {path!r}")
    if snapshot is not None and not re.fullmatch(r"[A-Za-z0-9._:+-]+", snapshot):
        raise invalid(f"snapshot must be the name of a snapshot, got {snapshot!r}")
    write_back = is_on(attributes, "writeBack")
    if snapshot and write_back:
        raise invalid("a snapshot has no changes to write back: leave out writeBack")
    return Source(path or "", snapshot or "", is_on(attributes, "cache"), write_back)


def access_of(capability: VolumeCapability, *, write_back: bool) -> Access:
    """Return what a capability asks for. Refuse it if the driver cannot provide that."""
    mount, mode = capability.mount, capability.access_mode.mode
    if not capability.HasField("mount"):
        raise invalid("a volume is a filesystem: volumeMode must be Filesystem")
    if mount.fs_type not in {"", "nokv"}:
        raise invalid(f"fsType must be nokv or empty, got {mount.fs_type!r}")
    if mode == Mode.UNKNOWN or mode not in Mode.Mode.values():
        raise invalid("the access mode is missing or unknown")
    if write_back and mode not in ONE_NODE:
        raise invalid("writeBack needs the access mode ReadWriteOnce or ReadWriteOncePod")
    group = mount.volume_mount_group
    if group and not (re.fullmatch(r"[0-9]{1,10}", group) and int(group) < (1 << 32) - 1):
        raise invalid(f"fsGroup must be the number of a group, got {group!r}")
    flags = [one for several in mount.mount_flags for one in several.split(",") if one]
    return Access(
        _arguments(flags),
        is_read_only=mode in READERS or "ro" in flags,
        is_exclusive=mode == Mode.SINGLE_NODE_SINGLE_WRITER,
        group=int(group) if group else None,
    )


def _arguments(flags: Iterable[str]) -> tuple[str, ...]:
    found = {}
    for flag in flags:
        name, _, value = flag.partition("=")
        is_duration = name in DURATIONS and re.fullmatch(r"[0-9]{1,5}(\.[0-9]+)?", value)
        # The mounter's --memory limits the number of readers.
        if flag in FLAGS or is_duration or re.fullmatch(r"readers=[0-9]{1,2}", flag):
            found[name] = f"--{flag}"
        elif flag not in GENERIC:  # its value may be a secret
            durations = (f"{one}=SECONDS" for one in DURATIONS)
            known = ", ".join([*GENERIC, *FLAGS, *durations, "readers=N"])
            raise invalid(f"the mount option {name!r} is unknown or has a wrong value; use {known}")
    return tuple(sorted(found.values()))
