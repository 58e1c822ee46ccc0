"""Mounts and unmounts directories: as root by system calls, for other users by fusermount3."""

from __future__ import annotations

import ctypes
import errno
import os
import pwd
import re
import shutil
import socket
import stat
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from nokv.errors import ConfigError

FILESYSTEM: Final = "fuse.nokv"
"""The type of the mounts in /proc/mounts."""
DEVICE: Final = "/dev/fuse"
CONNECTIONS: Final = Path("/sys/fs/fuse/connections")
SETTINGS: Final = Path("/etc/fuse.conf")
HELPER: Final = "fusermount3"
"""The set-user-id program of the package fuse3."""
HELPER_PROFILE: Final = Path("/etc/apparmor.d", HELPER)
"""Limits the places of mounts from Ubuntu 25.04 on."""

PROCESS_XATTR: Final = "system.nokv.process"
"""An extended attribute of the mounted directory: the id of the process that serves it."""

KEEPER_XATTR: Final = "system.nokv.keeper"
"""The same for the process that was started, and that replaces the serving one after a crash."""

RELOAD_XATTR: Final = "system.nokv.reload"
"""Reading this one replaces the serving process. The value is the reason of a failure, or empty."""

NAMESPACE_XATTR: Final = "system.nokv.namespace"
"""An extended attribute of the mounted directory: the PID namespace of these ids."""

STATS_XATTR: Final = "system.nokv.stats"
"""An extended attribute of the mounted directory: `nokv_fuse.stats.Stats` as JSON."""

SQUASH_XATTR: Final = "system.nokv.squash"
"""An extended attribute of the mounted directory: the value of `--squash`."""

PATH_XATTR: Final = "system.nokv.path"
"""An extended attribute of each directory in a mount: the cluster's id, then the directory's path
in the namespace. Before the answer, the mount publishes what programs have written, so that a
command sees it. Snapshots answer ENODATA, and directories outside a private copy EXDEV."""

REFRESH_XATTR: Final = "system.nokv.refresh"
"""An empty extended attribute of each directory in a mount. Before the answer, the kernel drops all
attributes, so that programs see what a command has just changed. Setting it on any file changes
nothing, but the kernel notifies that file's watchers."""

REMEMBERED_S: Final = 1.05
"""A little longer than the kernel remembers a name of a mount."""

DIED: Final = frozenset({errno.ENOTCONN, errno.ECONNABORTED})
"""Errors of a mount whose process has ended, or ended while it was asked."""

WRITTEN: Final = "#write-back="
"""Follows the source of a write-back mount, before view:inode of its root. The mount table has it
even after the mount's process has died."""

RECORDS: Final = "nokv-mounts"
"""A folder in /run or /run/user/UID. A mount from fstab must show the source of its line, or
systemd ignores `_netdev`. So its full source is in a file here, named after its device."""

NOT_SHARED: Final = "other users do not see the mount: add user_allow_other to /etc/fuse.conf"

MS_RDONLY: Final = 1
MS_NOSUID: Final = 2
MS_NODEV: Final = 4
MS_NOEXEC: Final = 8
MNT_FORCE: Final = 1
MNT_DETACH: Final = 2
SYS_PIDFD_OPEN: Final = 434
SYS_MEMFD_CREATE: Final = {"x86_64": 319, "ppc64le": 360, "s390x": 350}
"""The other machines have 279."""


class Mounted(NamedTuple):
    """A line of /proc/self/mountinfo."""

    device: str
    """As major:minor."""
    filesystem: str
    source: str
    is_read_only: bool = False
    written: tuple[int, int] | None = None
    """View and inode of the root of a write-back mount."""
    alias: str = ""
    """The source in the kernel's table, if `source` is from RECORDS."""


def find_mount(directory: str) -> Mounted | None:
    """Return the uppermost mount at an absolute path, without touching its filesystem."""
    return mount_table().get(directory)


def mount_table() -> dict[str, Mounted]:
    """Return the uppermost mount at each directory that has one."""
    found = {}
    with open("/proc/self/mountinfo", "rb") as file:
        for line in file:
            _, _, device, _, point, flags, *rest = line.rstrip(b"\n").split(b" ")
            kind, source, options = rest[rest.index(b"-") + 1 :][:3]
            name, alias = os.fsdecode(unescape(source)), ""
            if kind == FILESYSTEM.encode() and (owner := re.search(rb"user_id=(\d+)", options)):
                with suppress(OSError):
                    record = (_records(int(owner[1])) / device.decode()).read_bytes()
                    shown, _, full = os.fsdecode(record).partition("\0")
                    if shown == name:  # otherwise it is from an earlier mount with this device
                        name, alias = full, shown
            root = re.search(rf"{WRITTEN}([0-9]+):([0-9]+)\Z", name)
            found[os.fsdecode(unescape(point))] = Mounted(
                device.decode(),
                os.fsdecode(kind),
                name[: root.start()] if root else name,
                is_read_only=b"ro" in flags.split(b","),
                written=(int(root[1]), int(root[2])) if root else None,
                alias=alias,
            )
    return found


def _records(uid: int) -> Path:
    return Path(f"/run/user/{uid}" if uid else "/run", RECORDS)


def can_record() -> bool:
    """Create this user's folder RECORDS. Return whether it is writable."""
    folder = _records(os.geteuid())
    with suppress(OSError):
        folder.mkdir()
        folder.chmod(0o755)
    return os.access(folder, os.W_OK)


def record_source(directory: str, alias: str, source: str) -> None:
    """Let `mount_table` return `source` for a new mount that has `alias` in the kernel's table."""
    path = _records(os.geteuid()) / device_of(directory)
    path.write_bytes(os.fsencode(f"{alias}\0{source}"))
    path.chmod(0o644)


def find_holder(device: str) -> int | None:
    """Return a process in another mount namespace that has a mount; None if none is found."""
    for one in Path("/proc").glob("[0-9]*/mountinfo"):
        with suppress(OSError):  # it has ended, or belongs to another user
            if f" {device} ".encode() in one.read_bytes():
                return int(one.parent.name)
    return None


class Made(NamedTuple):
    """A mount, seen from the process that answers for it."""

    connection: int
    """The descriptor on which the kernel's requests arrive."""
    device: str
    """As in `Mounted`."""


def device_of(directory: str) -> str:
    """Return the device of the mount at a path."""
    mounted = find_mount(directory)
    assert mounted is not None, f"{directory} is not mounted"
    return mounted.device


def real_path(directory: str) -> str:
    """Return a path without symbolic links. Do not ask a mount there, which may not answer."""
    given = Path(directory).absolute()
    path = str(given.parent.resolve() / given.name)
    return path if find_mount(path) else os.path.realpath(directory)


def process_of(directory: str) -> int | None:
    """Return the process that serves the mount at a path; 0 if it has ended, None without a mount.

    The answer needs neither the cluster nor its caller's permission to read the directory.
    """
    mounted = find_mount(directory)
    if mounted is None or mounted.filesystem != FILESYSTEM:
        return None
    try:
        return int(os.getxattr(directory, PROCESS_XATTR))
    except OSError as error:
        if error.errno not in DIED:
            raise
        return 0


def reload(directory: str) -> str:
    """Replace the process that serves a mount. Return why that failed, or an empty string."""
    value = ctypes.create_string_buffer(1 << 14)  # `os.getxattr` would begin with a small one
    names, size = (os.fsencode(directory), RELOAD_XATTR.encode()), ctypes.c_size_t(len(value))
    try:
        length = call("getxattr", directory, *names, value, size)
    except OSError as error:
        if error.errno == errno.EPERM:
            return "only root and the user who mounted it may do that"
        if error.errno in {errno.ENODATA, errno.EOPNOTSUPP}:
            return "it is that of an older version, of nokv run or of --binding pyfuse3"
        raise
    return value.raw[:length].decode(errors="replace")


def squash_of(directory: str) -> str:
    """Return which users the mount at a path treats as nobody: `root`, `all` or an empty string."""
    return os.getxattr(directory, SQUASH_XATTR).decode()


def pid_namespace(process: str = "self") -> bytes:
    """Return the name of a process's PID namespace."""
    return bytes(Path(f"/proc/{process}/ns/pid").readlink())


def seen_here(directory: str, process: int) -> int:
    """Return the id that a mount's process has here; 0 if it is not visible.

    `process` is the id that it reports, which is another one if it runs in a container.
    """
    try:
        namespace = os.getxattr(directory, NAMESPACE_XATTR)
    except OSError:  # the process has ended meanwhile, or is of a build without the attribute
        return process
    if namespace == pid_namespace():
        return process
    for one in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or belongs to another user
            if pid_namespace(one.name) == namespace and re.search(
                rb"(?m)^NSpid:.*\s%d$" % process, (one / "status").read_bytes()
            ):
                return int(one.name)
    return 0


def unescape(text: bytes) -> bytes:
    """Undo the kernel's escapes of blanks and backslashes."""
    return re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), text)


# ---------------------------------------------------------------- mount


def check() -> None:
    """Raise ConfigError if this machine or this user cannot mount."""
    if not os.geteuid():
        os.close(_open_device())
        return
    if shutil.which(HELPER) is None:
        message = f"{HELPER} is not installed, which mounts for users other than root"
        raise ConfigError(message, hint="install the package fuse3, or use root")
    need_device()
    try:
        pwd.getpwuid(os.getuid())
    except KeyError:
        message = f"uid {os.getuid()} has no line in /etc/passwd, which {HELPER} requires"
        raise ConfigError(message, hint="add one, or use root") from None


def need_device() -> None:
    """Raise ConfigError if this user cannot connect to the kernel."""
    if not Path(DEVICE).exists():
        raise _no_device()
    if not os.access(DEVICE, os.R_OK | os.W_OK):
        message = f"{DEVICE} is closed to users other than root"
        raise ConfigError(message, hint=f"open it: sudo chmod 666 {DEVICE}; or use root")


def check_absent_names(release: str) -> None:
    """Raise ConfigError if the kernel must not remember absent names.

    Before Linux 6.6, it does so even after mkdir(2) has found the name. `os.makedirs` then fails.

    Args:
        release: the kernel's, as uname(2) returns it.
    """
    if tuple(int(number) for number in re.findall(r"\d+", release)[:2]) < (6, 6):
        message = f"--absent-ttl needs Linux 6.6 or later, and this is {release}"
        raise ConfigError(message, hint="mount without it")


def mount(
    source: str, directory: str, flags: int = 0, *, kernel_checks: bool = True, shared: bool = True
) -> int:
    """Mount a directory, and return the connection to the kernel that its requests arrive on.

    Args:
        source: what df(1) shows as the filesystem.
        directory: an absolute path.
        flags: MS_RDONLY, MS_NOEXEC or both.
        kernel_checks: let the kernel check permissions.
        shared: let other users in, if this machine allows it.

    Raises:
        ConfigError: this machine or user cannot mount the directory.
    """
    check()
    mount_it = _mount_by_helper if os.geteuid() else mount_directly
    options = ["default_permissions"] if kernel_checks else []
    if shared and is_shared():
        options.append("allow_other")
    return mount_it(source, directory, options, flags)


def is_shared() -> bool:
    """Return whether users other than this one see its mounts."""
    if not os.geteuid():
        return True
    try:
        *lines, _ = SETTINGS.read_bytes().split(b"\n")
    except OSError:  # fusermount3 reads it with the rights of the user too
        return False
    # Like fusermount3, ignore long lines, and a last one without a newline.
    settings = (line.partition(b"#")[0].strip() for line in lines if len(line) < 255)
    return b"user_allow_other" in settings


def _open_device() -> int:
    try:
        return os.open(DEVICE, os.O_RDWR | os.O_CLOEXEC)
    except PermissionError:
        message = f"{DEVICE} is closed, as in a container without access to it"
        raise ConfigError(message, hint="start the container with --device /dev/fuse") from None
    except OSError as error:
        if error.errno not in {errno.ENOENT, errno.ENODEV, errno.ENXIO}:
            raise
        raise _no_device() from None


def _no_device() -> ConfigError:
    message = f"{DEVICE} does not exist, so this machine cannot mount"
    hint = "load the kernel module: modprobe fuse; start a container with --device /dev/fuse"
    return ConfigError(message, hint=hint).passing(when=is_service())


def is_service() -> bool:
    """Return whether systemd waits for this process, so that the boot may not have ended."""
    return "NOTIFY_SOCKET" in os.environ


def mount_directly(source: str, directory: str, more: list[str], flags: int = 0) -> int:
    """Mount a directory with a system call, and return the connection to the kernel.

    This is for root, and for users in a namespace of their own. `more`: options of mount(8).
    """
    fd = _open_device()
    ids = f"user_id={os.geteuid()},group_id={os.getegid()}"
    own = f"fd={fd},rootmode={stat.S_IFDIR:o},{ids}"
    options = ",".join([own, *more])
    all_flags = ctypes.c_ulong(MS_NOSUID | MS_NODEV | flags)
    paths = os.fsencode(source), os.fsencode(directory)
    try:
        call("mount", directory, *paths, FILESYSTEM.encode(), all_flags, options.encode())
    except PermissionError:
        os.close(fd)
        message = f"the kernel does not let this process mount {directory}"
        hint = "start the container with --cap-add SYS_ADMIN, and without a profile that forbids it"
        raise ConfigError(message, hint=hint) from None
    except BaseException:
        os.close(fd)
        raise
    return fd


def _mount_by_helper(source: str, directory: str, more: list[str], flags: int) -> int:
    name = source.replace("\\", "\\\\").replace(",", "\\,")
    own = f"fsname={name},subtype={FILESYSTEM.removeprefix('fuse.')}"
    flag_names = [name for flag, name in ((MS_RDONLY, "ro"), (MS_NOEXEC, "noexec")) if flags & flag]
    options = ",".join([own, *more, *flag_names])
    here, there = socket.socketpair()
    with here, there:
        _help(directory, "-o", options, channel=there.fileno())
        _, (fd,), _, _ = socket.recv_fds(here, 1, 1, socket.MSG_CMSG_CLOEXEC)
    return int(fd)


def _help(directory: str, *options: str, channel: int = -1) -> None:
    """Run fusermount3, which sends the connection to the descriptor `channel`."""
    done = subprocess.run(
        [HELPER, *options, "--", directory],
        env=os.environ | {"LC_ALL": "C", "_FUSE_COMMFD": str(channel)},
        pass_fds=[channel] if channel >= 0 else [],
        capture_output=True,
        text=True,
        check=False,
    )
    if not done.returncode:
        return
    said = done.stderr.strip().removeprefix(f"{HELPER}: ")
    if "busy" in said:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), directory)
    hint = "use a directory that belongs to you, or root"
    if "not permitted" in said:
        hint = "start the container with --cap-add SYS_ADMIN, and without no-new-privileges"
    elif "mount failed: Permission denied" in said and HELPER_PROFILE.exists():
        hint = f"{HELPER_PROFILE} limits where users mount: use your home, /mnt or /tmp; or root"
    raise ConfigError(f"{HELPER}: {said}", hint=hint)


# ---------------------------------------------------------------- unmount


def unmount(directory: str, *, force: bool = False) -> None:
    """Unmount a directory that no program uses.

    `force`: also if programs use it; their requests fail with ENOTCONN.
    """
    if os.geteuid():
        if force:
            _abort_as_owner(directory)
        _help(directory, "-uz" if force else "-u")
    else:
        flags = MNT_FORCE | MNT_DETACH if force else 0
        call("umount2", directory, os.fsencode(directory), flags)


def detach(directory: str) -> None:
    """Unmount a directory. Programs that use it keep it, as long as its process answers."""
    if os.geteuid():
        _help(directory, "-uz")
    else:
        call("umount2", directory, os.fsencode(directory), MNT_DETACH)


def abort(root: int) -> None:
    """Abort a mount, whose root is open as the file descriptor `root`.

    As it is in use, it remains. Otherwise programs would write to the directory below it.
    """
    ctypes.CDLL(None).umount2(b"/proc/self/fd/%d" % root, MNT_FORCE)
    _abort_as_owner(str(Path(f"/proc/self/fd/{root}").readlink()))


def _abort_as_owner(directory: str) -> None:
    """Abort a mount through fusectl, if that is mounted. Unlike MNT_FORCE, this needs no root."""
    mounted = find_mount(directory)
    if mounted is not None and mounted.filesystem == FILESYSTEM:
        with suppress(OSError):
            (CONNECTIONS / mounted.device.partition(":")[2] / "abort").write_bytes(b"1")


def pidfd_open(process: int) -> int:
    """Return a descriptor that becomes readable when a process ends.

    The Python of conda lacks `os.pidfd_open`.
    """
    return call("syscall", f"process {process}", SYS_PIDFD_OPEN, process, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of an empty file in memory, also with the Python of conda."""
    number = SYS_MEMFD_CREATE.get(os.uname().machine, 279)
    return call("syscall", name, number, name.encode(), 1)  # MFD_CLOEXEC


def call(function: str, path: str, *arguments: object) -> int:
    """Call a function of the C library and return its result; raise its OSError."""
    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), path)
    return result
