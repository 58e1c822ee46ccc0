"""Runs a program in a mount namespace of its own, where a directory shows the namespace of NoKV.

Three processes take part. This one answers the requests of the mount, which it does not see. Its
child, the supervisor, mounts the directory in the new namespace. It then starts the program.
"""

from __future__ import annotations

import array  # noqa: F401 - `send_fds` imports it late, when the mount may cover Python's library
import asyncio
import ctypes
import errno
import json
import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from nokv.errors import ConfigError, NokvError
from nokv.host import mounts
from nokv.host.parent_death import set_parent_death_signal
from nokv_fuse.process import user_servers
from nokv_fuse.process.startup_checks import avoid_imports

CLONE_NEWNS: Final = 0x00020000
CLONE_NEWUSER: Final = 0x10000000
MS_REC: Final = 1 << 14
MS_SLAVE: Final = 1 << 19
SCM_MAX_FD: Final = 253

NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
"""Exit codes as of env(1), if the program does not start."""

SETTINGS: Final = (
    ("kernel.unprivileged_userns_clone", "0", "1"),
    ("user.max_user_namespaces", "0", "10000"),
)
"""The sysctls for user namespaces, each with a value that forbids and one that allows them."""

MESSAGE_BYTES: Final = 16 * 1024
"""Limit of a message between this process and the supervisor."""


class Program:
    """A program that waits for its mount. Create it before any thread and event loop.

    Args:
        command: the program and its arguments.
        source: what df(1) shows as the filesystem.
        directory: the directory to mount, an absolute path.
        flags: MS_NOEXEC or 0.

    Raises:
        ConfigError: this machine or user cannot do this.
    """

    is_confined = False

    def __init__(self, command: list[str], source: str, directory: str, flags: int) -> None:
        self._command, self._directory = command, directory
        self.kernel_checks: Final = not (os.geteuid() or self.is_confined)
        """Without root's capabilities, all files appear as the user's, and the cluster checks."""
        self._channel, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._supervisor = os.fork()
        if not self._supervisor:
            self._channel.close()
            self._supervise(there, source, flags)
        there.close()
        message, found, _, _ = socket.recv_fds(self._channel, MESSAGE_BYTES, SCM_MAX_FD)
        if not found:
            os.waitpid(self._supervisor, 0)
            text, hint = json.loads(message or '["the namespace could not be made", ""]')
            raise ConfigError(text, hint=hint)
        self.mount: Final = mounts.Made(found[0], message.decode())
        self._prepared = found[1:]
        self._pid = 0

    @property
    def has_started(self) -> bool:
        """Whether the program may have run."""
        return bool(self._pid)

    def start(self, directory: str) -> None:
        """Start the program in a directory. The mount must have begun to answer."""
        self._channel.send(os.fsencode(directory))
        self._pid = int(self._channel.recv(MESSAGE_BYTES))

    def signal(self, number: int) -> None:
        """Send a signal to the program, if it has started."""
        if self._pid:
            with suppress(ProcessLookupError):
                os.kill(self._pid, number)

    async def ended(self) -> int:
        """Wait for the end of the program and return its exit code; for signal N, 128 + N."""
        loop = asyncio.get_running_loop()
        ended, supervisor = loop.create_future(), mounts.pidfd_open(self._supervisor)
        loop.add_reader(supervisor, ended.set_result, None)
        try:
            await ended
        finally:
            loop.remove_reader(supervisor)
            os.close(supervisor)
        return self.close()

    def close(self) -> int:
        """Wait for the supervisor, which ends by itself if the program was not started."""
        self._channel.close()
        return os.waitstatus_to_exitcode(os.waitpid(self._supervisor, 0)[1])

    # ------------------------------------------------------------ in the supervisor

    def _supervise(self, channel: socket.socket, source: str, flags: int) -> NoReturn:
        """Mount the directory, then run the program and end with its exit code."""
        code = 1
        try:
            # Signals of the terminal are for the program. The supervisor only learns of ends.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            set_parent_death_signal(signal.SIGUSR1)
            try:
                folders = self._server_folders()  # now, because the mount does not answer yet
                avoid_imports(self._directory)
                made = self._mount(source, flags)
                fds = [made.connection, *self._prepare()]
            except NokvError as error:
                channel.send(json.dumps([error.message, error.hint]).encode())
            else:
                socket.send_fds(channel, [made.device.encode()], fds)
                for fd in fds:
                    os.close(fd)
                if start := channel.recv(MESSAGE_BYTES):
                    hidden = list(filter(self._hide, folders))
                    program = os.fork()
                    if not program:
                        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                        self._execute(os.fsdecode(start))
                    channel.send(b"%d" % program)
                    code = _wait(program, self._directory)
                    if not self.is_confined:  # a sandbox kills them itself
                        user_servers.stop_servers(hidden)
                self._unmount()
        finally:
            os._exit(code)

    def _mount(self, source: str, flags: int) -> mounts.Made:
        return _mount(source, self._directory, flags, kernel_checks=self.kernel_checks)

    def _unmount(self) -> None:
        """Do nothing, because the mount ends with its namespace."""

    def _server_folders(self) -> list[Path]:
        """Return the folders through which the program would reach servers outside its copy."""
        found = user_servers.find_folders(self._command, os.path.expanduser("~"), os.environ)  # noqa: PTH111 - never raises
        return [Path(os.path.realpath(one)) for one in found]

    def _hide(self, folder: Path) -> bool:
        """Return whether it is hidden. A server could not use a folder that is closed either."""
        if not folder.is_relative_to(self._directory):
            with suppress(OSError):
                user_servers.hide(folder)
                return True
        return False

    def _prepare(self) -> list[int]:
        """Finish the namespaces, and return further descriptors for the mount's process."""
        return []

    def _execute(self, directory: str) -> NoReturn:
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # which Python ignores
            signal.signal(number, signal.SIG_DFL)
        try:
            os.chdir(directory)
            Path().stat()  # until then, a mount's root has an unmapped owner and refuses new files
            os.environ["PWD"] = directory
            _restore_locale()
            self._replace_process()
        except OSError as error:
            what = error.filename or self._command[0]
            sys.stderr.write(f"nokv: {os.fsdecode(what)}: {os.strerror(error.errno or 0)}\n")
            sys.stderr.flush()
            os._exit(NOT_FOUND if error.errno == errno.ENOENT else NOT_EXECUTABLE)

    def _replace_process(self) -> NoReturn:
        os.execvp(self._command[0], self._command)  # noqa: S606  the user's own command


class VisibleProgram(Program):
    """A program without a namespace. All processes of the user see its mount, until it ends."""

    def __init__(self, command: list[str], source: str, directory: str, flags: int) -> None:
        avoid_imports(directory)
        super().__init__(command, source, directory, flags)

    def _mount(self, source: str, flags: int) -> mounts.Made:
        checks = self.kernel_checks
        fd = mounts.mount(source, self._directory, flags, kernel_checks=checks, shared=checks)
        return mounts.Made(fd, mounts.device_of(self._directory))

    def _unmount(self) -> None:
        mounts.detach(self._directory)

    def _server_folders(self) -> list[Path]:
        return []


def _mount(source: str, directory: str, flags: int, *, kernel_checks: bool) -> mounts.Made:
    """Enter a new namespace and mount the directory there."""
    uid, gid = os.geteuid(), os.getegid()
    if uid:
        mounts.need_device()
    hint = hint_for_namespaces()  # a new user namespace has other ids and limits
    try:
        mounts.call("unshare", "", (CLONE_NEWNS | CLONE_NEWUSER) if uid else CLONE_NEWNS)
        if uid:  # the cluster must not take the user for root
            Path("/proc/self/setgroups").write_text("deny")
            Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
            Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
        mounts.call("mount", "/", None, b"/", None, ctypes.c_ulong(MS_REC | MS_SLAVE), None)
        checks = ["default_permissions"] * kernel_checks
        fd = mounts.mount_directly(source, directory, [*checks, "allow_other"], flags)
    except OSError as error:
        if uid:
            raise _forbidden(error, hint) from None
        if isinstance(error, ConfigError):
            raise
        message = "this process may not make a mount namespace"
        hint = "start the container with --cap-add SYS_ADMIN"
        raise ConfigError(message, hint=hint) from None
    return mounts.Made(fd, mounts.device_of(directory))


def _forbidden(error: OSError, hint: str) -> ConfigError:
    """Return why a user other than root cannot have a namespace."""
    message = "this machine does not let you make user namespaces"
    if hint:
        return ConfigError(message, hint=f"{hint}; or use root")
    return ConfigError(f"{message}: {error}", hint="use root")


def hint_for_namespaces() -> str:
    """Return how to allow user namespaces; empty if no sysctl forbids them."""
    for name, closed, opened in SETTINGS:
        if _sysctl(name) == closed:
            return f"allow it: sudo sysctl {name}={opened}"
    if os.geteuid() and _sysctl("kernel.apparmor_restrict_unprivileged_userns") == "1":
        return "give nokv an AppArmor profile with `userns`: see Install NoKV in the manual"
    return ""


def _sysctl(name: str) -> str:
    with suppress(OSError):
        return Path("/proc/sys", *name.split(".")).read_text().strip()
    return ""


def _restore_locale() -> None:
    """Undo that Python sets LC_CTYPE when it starts in the C locale (PEP 538)."""
    with suppress(OSError):
        first = Path("/proc/self/environ").read_bytes().split(b"\0")
        os.environb.pop(b"LC_CTYPE", None)
        for name, _, value in (one.partition(b"=") for one in first):
            if name == b"LC_CTYPE":
                os.environb[name] = value


def _wait(program: int, directory: str) -> int:
    """Return the exit code of the program. If the mount's process dies first, abort the mount.

    Otherwise the program could wait for ever (`notifier.aborted_if_killed`).
    """
    while True:
        if signal.sigwait({signal.SIGCHLD, signal.SIGUSR1}) == signal.SIGUSR1:
            mounts.abort(os.open(directory, os.O_PATH))
            return 1
        ended, status = os.waitpid(program, os.WNOHANG)
        if ended:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
