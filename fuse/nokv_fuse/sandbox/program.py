"""Starts a command through bubblewrap. The mount's process keeps the credentials outside."""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import socket
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

from nokv.errors import ConfigError, UsageError
from nokv.host import mounts
from nokv.wire.address import is_loopback
from nokv_fuse.process import user_servers
from nokv_fuse.process.mount_namespace import Program, hint_for_namespaces
from nokv_fuse.process.tool_settings import tool_variables
from nokv_fuse.sandbox import environment, published_ports, routes
from nokv_fuse.sandbox.destinations import Destinations, Endpoint
from nokv_fuse.sandbox.files import Files
from nokv_fuse.sandbox.grants import Grants
from nokv_fuse.sandbox.proxy import Proxy
from nokv_fuse.sandbox.seccomp import build_filter
from nokv_fuse.sandbox.streams import Streams

CLONE_NEWNET: Final = 0x40000000
SIOCSIFFLAGS: Final = 0x8914
IFF_UP: Final = 1
MS_REMOUNT: Final = 32
MS_BIND: Final = 4096

DEVICES: Final = ("null", "zero", "full", "random", "urandom", "tty")
"""The devices that bwrap shares with the machine."""

INPUT, STARTED, GIT_INCLUDE, ARGUMENTS, FILTER, GIT_CONFIG, GIT_IGNORE, GIT_ATTRIBUTES = range(
    3, 11
)
"""The descriptors that bwrap gets after the standard streams. The command gets none of them."""

ISOLATION: Final = (
    *("--unshare-all", "--unshare-user", "--share-net", "--cap-drop", "ALL"),
    *("--die-with-parent", "--new-session", "--seccomp", str(FILTER)),
    *("--proc", "/proc", "--dev", "/dev"),
    *("--file", str(GIT_CONFIG), environment.GIT_CONFIG),
    *("--file", str(GIT_IGNORE), "/etc/gitignore"),
    *("--file", str(GIT_ATTRIBUTES), "/etc/gitattributes"),
)
"""The shared network is the supervisor's, which has only loopback."""

LAUNCH: Final = f'echo >&{STARTED} && exec "$@" <&{INPUT} {INPUT}<&- {STARTED}>&- {GIT_INCLUDE}<&-'
"""Reports that the sandbox is complete; the kernel adds the command's pid to that message.
Until then, standard input is the terminal for setsid(1)."""


class Confined(Program):
    """A program in a sandbox. Start it in the block of `confining`.

    `top` is the original's working tree, in which git has the user's settings.
    """

    is_confined = True

    def __init__(
        self,
        command: list[str],
        source: str,
        directory: str,
        flags: int,
        grants: Grants,
        top: Path | None = None,
    ) -> None:
        self._grants = grants
        self._variables = environment.inherited(grants.env)
        configs = environment.granted_git_configs(grants.read)
        if configs:
            self._variables.setdefault("GIT_CONFIG_GLOBAL", environment.GIT_CONFIG)
        git_files = environment.git_files(top, configs)
        self._forwarded = {_inside(*one): one for one in grants.allow if is_loopback(one[0])}
        if both := {one.inside for one in grants.publish} & {port for _, port in self._forwarded}:
            message = f"--allow and --publish both need port {min(both)} of the sandbox"
            raise UsageError(message, hint="start the server in the sandbox on another port")
        self._published = {published_ports.listen(one): one.inside for one in grants.publish}
        self._arguments: list[str] = []
        self._group = 0
        self._early: list[int] = []
        """Signals that have arrived before the command has started."""
        bwrap = [_need_tool("bwrap", "bubblewrap"), "--args", str(ARGUMENTS)]
        self._streams = Streams()
        stdin, stdout, stderr, *terminal = self._streams.inner
        session = [_need_tool("setsid", "util-linux"), *["-c"] * len(terminal)]
        self._started, started = socket.socketpair()
        self._started.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        arguments, self._to_bwrap = os.pipe()
        self._passed = [
            *(terminal or [stdin]),
            *(stdout, stderr, stdin, started.detach()),
            *(_readable(environment.GIT_INCLUDE), arguments),
            _readable(build_filter(os.uname().machine, is_root=not os.geteuid())),
            *map(_readable, git_files),
        ]
        launch = [*bwrap, *session, "/bin/sh", "-c", LAUNCH, "sandbox", *command]
        super().__init__(launch, source, directory, flags)
        for fd in set(self._passed):
            os.close(fd)

    @asynccontextmanager
    async def confining(self, files: Files, destinations: Destinations) -> AsyncIterator[None]:
        """Serve the network and the streams of the command during the block.

        Raises:
            ConfigError: bwrap has failed, so the command has not run.
        """
        listeners = [socket.socket(fileno=fd) for fd in self._prepared]
        own = environment.own_variables(listeners[-1].getsockname()[1]) | files.variables
        self._arguments = [*ISOLATION, *files.arguments(self._directory)]
        if files.needs_git_include:
            self._arguments += [
                "--file",
                str(GIT_INCLUDE),
                str(files.home / environment.GIT_GLOBAL),
            ]
        self._arguments += ["--remount-ro", "/"]
        if not os.geteuid():  # it owns the sysctls. Others write uid_map for an inner sandbox
            self._arguments += ["--remount-ro", "/proc"]
        if os.access("/proc/keys", os.F_OK):
            self._arguments += ["--ro-bind", os.devnull, "/proc/keys"]
        for pair in (own | self._variables | tool_variables(self._variables, files.store)).items():
            self._arguments += ["--setenv", *pair]
        asyncio.get_running_loop().add_reader(self._started.fileno(), self._note_start)
        ends = dict(zip(listeners, [*self._forwarded.values(), None], strict=True))
        for listener, port in self._published.items():
            with listener:
                url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            self._warn(f"port {port} of the sandbox is at {url}", "")
        proxy = Proxy(partial(routes.connect, destinations, self._grants.proxy), self._warn)
        async with proxy.serving(ends), self._streams.relaying():
            yield
        if not self.has_started:
            hint = hint_for_namespaces() or "see its message above; it needs user namespaces"
            raise ConfigError("bwrap could not make the sandbox", hint=hint)

    @property
    def has_started(self) -> bool:
        """Whether the sandbox was completed."""
        return bool(self._group)

    def start(self, directory: str) -> None:
        """Start bwrap. A pipe hides the variables from ps(1), and from bwrap's own linker."""
        super().start("/")
        words = (*self._arguments, "--chdir", directory)
        with suppress(BrokenPipeError), open(self._to_bwrap, "wb") as pipe:
            pipe.write(b"".join(os.fsencode(word) + b"\0" for word in words))

    def signal(self, number: int) -> None:
        """Send a signal to the command's process group. bwrap would not pass it on."""
        if not self._group:
            self._early.append(number)
            return
        with suppress(ProcessLookupError):
            os.killpg(self._group, number)

    def _note_start(self) -> None:
        asyncio.get_running_loop().remove_reader(self._started.fileno())
        with self._started:
            data, extras, _, _ = self._started.recvmsg(1, socket.CMSG_SPACE(12))
        if data:
            self._group = struct.unpack("3i", extras[0][2])[0]
            for number in self._early:
                self.signal(number)

    def _warn(self, text: str, hint: str) -> None:
        lines = [f"nokv: {text}", f"hint: {hint}", ""] if hint else [f"nokv: {text}", ""]
        with suppress(OSError):
            sys.stderr.write(self._streams.newline.join(lines))

    # ------------------------------------------------------------ in the supervisor

    def _prepare(self) -> list[int]:
        """Enter a network with only loopback, and return its listeners, the proxy's last."""
        for fd in (self._to_bwrap, *self._streams.outer):
            os.close(fd)
        try:
            mounts.call("unshare", "network namespace", CLONE_NEWNET)
            with socket.socket() as control:
                fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
            if not os.geteuid():
                _protect_devices()
            published_ports.start_relay(self._published)
            return [_listen(*one) for one in (*self._forwarded, ("127.0.0.1", 0))]
        except OSError as error:
            hint = "it needs network namespaces; start a container with --cap-add NET_ADMIN"
            raise ConfigError(f"cannot prepare the sandbox: {error}", hint=hint) from None

    def _server_folders(self) -> list[Path]:
        """Return those in `--home`, the only folder that sandboxes share."""
        if not self._grants.home:
            return []
        home = os.path.realpath(os.path.expanduser(self._grants.home))  # noqa: PTH111 - never raises
        found = user_servers.find_folders(self._command, home, self._variables)
        return [one for one in found if one.is_relative_to(home)]

    def _replace_process(self) -> NoReturn:
        os.setsid()  # keeps the signals of the terminal from bwrap
        count = len(self._passed)
        for number, fd in enumerate(
            [fcntl.fcntl(one, fcntl.F_DUPFD, count) for one in self._passed]
        ):
            os.dup2(fd, number)
        os.closerange(count, max(int(one.name) for one in Path("/proc/self/fd").iterdir()) + 1)
        os.execve(self._command[0], self._command, {})  # noqa: S606


def _need_tool(name: str, package: str) -> str:
    if (found := environment.find_tool(name)) is None:
        message = f"the sandbox needs {name}, which is not in /usr/bin or /usr/local/bin"
        raise ConfigError(message, hint=f"install the package {package}")
    return found


def _inside(host: str, port: int) -> Endpoint:
    return "127.0.0.1" if host == "localhost" else host, port


def _listen(host: str, port: int) -> int:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family).detach()


def _readable(data: bytes) -> int:
    """Return a descriptor from which the data can be read."""
    fd = mounts.memfd_create("sandbox")
    os.pwrite(fd, data, 0)
    return fd


def _protect_devices() -> None:
    """Keep root from changing the modes of the devices, which it owns even without capabilities."""
    for path in (f"/dev/{name}" for name in DEVICES):
        for flags in (MS_BIND, MS_BIND | MS_REMOUNT | mounts.MS_RDONLY | mounts.MS_NOSUID):
            mounts.call("mount", path, *[path.encode()] * 2, None, ctypes.c_ulong(flags), None)
