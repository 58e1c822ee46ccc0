"""Asks the mounts of this machine which paths of the namespace their files have."""

from __future__ import annotations

import argparse
import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final, NamedTuple

from nokv.errors import DeadlineExceeded, UsageError, quoted
from nokv.types.limits import SYMLINK_HOPS_MAX

POLL_S: Final = 0.05
POLLS: Final = 40
GLANCE_S: Final = 2.0
"""How long a message waits for what only a mount knows."""


class Place(NamedTuple):
    """A file of a mount, in the namespace."""

    path: str
    directory: str
    """Where the mount is on this machine."""
    cluster: str
    """The addresses that the mount was started with."""
    cluster_id: str
    is_read_only: bool = False


class _Mount(NamedTuple):
    """One of our mounts, as the mount table shows it. All fields are empty for no mount."""

    top: str = ""
    addresses: str = ""
    is_read_only: bool = False
    subdir: str = ""
    """The mounted directory of the namespace; empty for the root too."""


def await_mount(options: argparse.Namespace) -> None:
    """Wait until the present mount answers, at most for --timeout. It would wait for minutes.

    Raises:
        DeadlineExceeded: it has not stored what programs wrote, or its cluster does not answer.
    """
    if has_answered(options) or not (top := present_mount()):
        return

    def ask() -> None:
        with suppress(OSError):  # the next call reports it
            os.statvfs(".")
            _check_present_directory()

    if not _within(options.timeout, ask):
        message = f"the mount {top} did not answer within {options.timeout:g} s"
        hint = f"check its cluster and its store: nokv status; nokv stats {quoted(top)}"
        raise DeadlineExceeded(message, hint=hint)
    options.mount_answers = True


def refresh_mount() -> None:
    """Let the present mount show at once how a command has changed files.

    With the old size of a file, git would store only a part of it.
    """
    if top := present_mount():
        from nokv.host.mounts import REFRESH_XATTR

        def ask() -> None:
            with suppress(OSError):
                os.getxattr(top, REFRESH_XATTR)

        _within(GLANCE_S, ask)


def _within(timeout_s: float, ask: Callable[[], None]) -> bool:
    """Run a call to a mount, which cannot be cancelled. Return whether it ended in time."""
    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join(timeout_s)
    return not asking.is_alive()


def has_local_target(text: str) -> bool:
    """Return whether a path is a link that leads into a mount by this machine's absolute path."""
    for _ in range(SYMLINK_HOPS_MAX):
        try:
            target = Path(text).readlink()
        except OSError:
            break
        if target.is_absolute():
            return bool(_mount_of(Path(os.path.realpath(target))).top)
        text = str(Path(text).parent / target)
    return False


def find_as_written(text: str) -> Place | None:
    """Return what `find` does, but keep the mount's links, which may differ in a snapshot."""
    here, rest, hops = _present_directory(), list(Path(text).parts), 0
    while rest and hops <= SYMLINK_HOPS_MAX:
        step = here.parent if rest[0] == ".." else here / rest[0]
        if not os.path.islink(step):  # noqa: PTH114 - never raises
            here, rest = step, rest[1:]
        elif not _mount_of(here).top:
            rest, hops = [*step.readlink().parts, *rest[1:]], hops + 1
        elif ".." in rest:
            hint = "write the path without '..'"
            raise UsageError(f"{text} leads through a link, and then upwards", hint=hint)
        else:
            place = find(os.path.relpath(here, _present_directory()))
            return place and place._replace(path=str(Path(place.path, *rest)))
    return find(text)


def find(text: str) -> Place | None:
    """Return where a local path is in the namespace; None: it is not in a mount.

    The mount first publishes what programs have written, so that a command sees it.
    """
    if not text.startswith("/") and present_mount():
        _check_present_directory()
    try:
        local = Path(os.path.realpath(text))
    except FileNotFoundError:  # of getcwd(3)
        raise _present_is_gone() from None
    mount = _mount_of(local)
    if not mount.top:
        return None
    try:
        directory, found = _nearest(local, Path(mount.top))
    except OSError as error:
        if error.errno in {errno.ENOENT, errno.ESTALE}:
            message = f"{text} or the mounted directory was renamed or removed in the namespace"
            hint = "give the absolute path in the namespace, or enter or mount the directory again"
            raise UsageError(message, hint=hint) from None
        if error.errno == errno.EXDEV:
            hint = "stay inside it; absolute paths name the live namespace, with the original"
            raise UsageError(f"{text} is outside the private copy", hint=hint) from None
        if error.errno != errno.ENODATA:
            raise
        message = f"{text} is in a snapshot, which has no path in the namespace"
        hint = "give the absolute path that it had, and the snapshot's name: --at, or `nokv diff`"
        raise UsageError(message, hint=hint) from None
    cluster_id, _, above = os.fsdecode(found).partition("/")
    path = str(Path("/", above, local.relative_to(directory)))
    return Place(path, mount.top, mount.addresses, cluster_id, mount.is_read_only)


def _nearest(local: Path, top: Path) -> tuple[Path, bytes]:
    """Return the nearest existing directory at or above a path of a mount, and its PATH_XATTR."""
    from nokv.host.mounts import PATH_XATTR

    while local != top:
        with suppress(FileNotFoundError):  # the kernel may still know a removed directory
            if local.is_dir():
                return local, os.getxattr(local, PATH_XATTR)
        local = local.parent
    return top, os.getxattr(top, PATH_XATTR)


def _check_present_directory() -> None:
    """Raise UsageError if its path leads elsewhere, because another machine has renamed it.

    getcwd(3) then still returns that path, and a command would change the files of its successor.
    """
    from nokv.host.mounts import PATH_XATTR

    try:
        os.getxattr(".", PATH_XATTR)
    except OSError as error:
        if error.errno in {errno.ENOENT, errno.ESTALE}:
            raise _present_is_gone() from None
        if error.errno not in {errno.ENODATA, errno.EXDEV}:  # it has no path
            raise


def _present_is_gone() -> UsageError:
    message = "the present directory was renamed, replaced or removed"
    hint = "enter it again, with its new path or with `cd .`; or give the path in the namespace"
    return UsageError(message, hint=hint)


def present_cluster() -> str:
    """Return the addresses of the mount that this process works in; empty without one."""
    return _mount_of(_present_directory()).addresses


def present_mount() -> str:
    """Return the directory of that mount."""
    return _mount_of(_present_directory()).top


def _present_directory() -> Path:
    try:
        # Unlike getcwd(3), this also names a directory that a rollback has replaced.
        return Path("/proc/self/cwd").readlink()
    except OSError:  # not Linux
        return Path("/")


def mount_with(local: str) -> str:
    """Return the mount that has an absolute local path. It is not touched.

    Return an empty string without one, or if the path is the same in the namespace.
    """
    mount = _mount_of(Path(local))
    return "" if mount.subdir == mount.top else mount.top


def entrance(local: str) -> tuple[str, str]:
    """Return the beginning of an absolute local path that leads into a mount, and its addresses.

    That is the mount point, or a link of this machine into it. The mount is not touched. Both are
    empty for any other path.
    """
    if top := mount_with(local):
        return top, _mount_of(Path(top)).addresses
    here, rest, first_link, hops = Path("/"), list(Path(local).parts[1:]), "", 0
    while hops <= SYMLINK_HOPS_MAX:
        if (mount := _mount_of(here)).top:
            return (first_link, mount.addresses) if first_link else ("", "")
        try:
            target = Path(os.path.normpath(here.parent / here.readlink()))
        except OSError as error:
            if error.errno != errno.EINVAL or not rest:  # EINVAL: it is no link
                break
            here, rest = here / rest[0], rest[1:]
        else:
            first_link, hops = first_link or str(here), hops + 1
            here, rest = Path("/"), [*target.parts[1:], *rest]
    return "", ""


def await_entrance(options: argparse.Namespace, local: str) -> None:
    """Wait until the mount at a local path answers. Raises DeadlineExceeded, as `await_mount`."""

    def ask() -> None:
        with suppress(OSError):  # the next call reports it
            os.statvfs(local)

    if not _within(options.timeout, ask):
        message = f"the mount at {local} did not answer within {options.timeout:g} s"
        raise DeadlineExceeded(message, hint="give the path in the namespace")


def path_if_known(local: str) -> str:
    """Return the namespace path of a local path.

    Return an empty string if it has no such path, or if the mount does not answer in time.
    """
    found: list[Place | None] = [None]

    def ask() -> None:
        with suppress(OSError):
            found.append(find(local))

    _within(GLANCE_S, ask)
    return found[-1].path if found[-1] else ""


def mounts_of(addresses: str) -> list[str]:
    """Return the directories that were mounted with these addresses, without touching them."""
    from nokv.host.mounts import mount_table

    source = f"nokv:{addresses}"
    return [top for top, one in mount_table().items() if one.source.partition("/")[0] == source]


async def outwait_mounts(addresses: Collection[str]) -> None:
    """Wait until this machine's mounts of a cluster forget old names. They are not touched."""
    from nokv.host.mounts import FILESYSTEM, REMEMBERED_S, mount_table

    with suppress(OSError):  # not Linux
        sources = [one.source for one in mount_table().values() if one.filesystem == FILESYSTEM]
        named = [_addresses_in(source).split(",") for source in sources]
        if any(address in addresses for some in named for address in some):
            await asyncio.sleep(REMEMBERED_S)


def _addresses_in(source: str) -> str:
    """Return the addresses in the source of one of our mounts, `nokv:ADDRESSES/PATH`."""
    return source.removeprefix("nokv:").partition("/")[0]


def _mount_of(local: Path) -> _Mount:
    """Return our mount that has a path."""
    from nokv.host.mounts import FILESYSTEM, mount_table

    try:
        table = mount_table()
    except OSError:  # not Linux
        return _Mount()
    for top in map(str, (local, *local.parents)):
        if (mounted := table.get(top)) is not None:
            if mounted.filesystem == FILESYSTEM:
                addresses = _addresses_in(mounted.source)
                subdir = mounted.source.removeprefix(f"nokv:{addresses}")
                return _Mount(top, addresses, mounted.is_read_only, subdir)
            break
    return _Mount()


@asynccontextmanager
async def awaiting_change(path: str) -> AsyncIterator[bool]:
    """Wait after the block until the present mount shows what has replaced a directory.

    The kernel remembers names for a second. Yield whether there is a mount that shows it.
    """
    local = _shown_at(path)
    before = _inode(local)
    yield bool(before)
    for _ in range(POLLS):
        if not before or _inode(local) != before:
            return
        await asyncio.sleep(POLL_S)


def is_shown(path: str) -> bool:
    """Return whether the present mount shows a path; False if the mount does not answer in time."""
    shown: list[Path | None] = [None]
    if present_mount():
        _within(GLANCE_S, lambda: shown.append(_shown_at(path)))
    return shown[-1] is not None


def _shown_at(path: str) -> Path | None:
    """Return where the present mount shows a path; None: nowhere."""
    try:
        here = find(".")
        if here and here.path.startswith("/.nokv/"):  # in a private copy, the top has no path
            return Path(os.path.relpath(path, here.path)).resolve()
        top = here and find(here.directory)
        return here and top and Path(here.directory, Path(path).relative_to(top.path))
    except OSError, ValueError:
        return None


def _inode(local: Path | None) -> int:
    try:
        return 0 if local is None else local.stat().st_ino
    except OSError:
        return 0


def awaiting_if_relative(
    options: argparse.Namespace, path: str
) -> AbstractAsyncContextManager[bool]:
    """Return `awaiting_change` if the present mount has answered; otherwise it may hang."""
    return awaiting_change(path) if has_answered(options) else nullcontext(enter_result=False)


def has_answered(options: argparse.Namespace) -> bool:
    """Return whether `await_mount` has reached the present mount."""
    return getattr(options, "mount_answers", False)
