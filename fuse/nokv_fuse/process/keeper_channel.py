"""Splits the process of a mount into keeper and server, and connects a server to its keeper."""

from __future__ import annotations

import asyncio
import os
import re
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from nokv.host.mounts import Made
from nokv.host.parent_death import set_parent_death_signal
from nokv_fuse.process import keeper

SEARCHED: Final = re.compile(r"LD_|PYTHON|.*SSL|.*PATH$")
"""The variables that name files which a program may read while it starts."""


class KeeperChannel:
    """The server's end of the channel. The server is killed when its keeper is."""

    def __init__(self, channel: socket.socket, directory: str) -> None:
        self.keeper: Final = os.getppid()
        self.made: Made | None = None
        """The mount, while this process is connected to it."""
        self.environment = dict(os.environ)
        """For new processes. It names no path below the mount."""
        self.restarts = self.reloads = self.stops = 0
        self._stop_listeners: list[Callable[[], None]] = []
        self._channel = channel
        self._directory = directory
        # A stopped process would not notice the end of its keeper.
        set_parent_death_signal(signal.SIGCONT)
        threading.Thread(target=self._end_with_keeper, name="link", daemon=True).start()

    def _end_with_keeper(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        poll = select.poll()
        poll.register(self._channel, 0)
        poll.poll()
        if (made := self.made) is not None:
            keeper.abort(made.connection, self._directory, made.device)
        os.kill(os.getpid(), signal.SIGKILL)

    def listen(self, on_stop: Callable[[], None]) -> None:
        """Receive messages in the event loop. Call `on_stop` when `stops` has grown."""
        self._stop_listeners.append(on_stop)
        asyncio.get_running_loop().add_reader(self._channel, self._receive, socket.MSG_DONTWAIT)

    def _receive(self, flags: int = 0) -> bool:
        """Handle a message. Return whether it is `go`."""
        try:
            word, *numbers = self._channel.recv(64, flags).split() or [b""]
        except OSError:
            return False
        if word == b"go":
            self.restarts, self.reloads = map(int, numbers)
        elif word == b"stop":
            self.stops = int(numbers[0])
            for listener in self._stop_listeners:
                listener()
        return word == b"go"

    def send(self, message: str, *files: int) -> None:
        """Send a message of the table in `keeper`."""
        with suppress(ConnectionError):  # the thread ends this process
            socket.send_fds(self._channel, [message.encode()], files)

    def mounted(self, made: Made, ledger: tuple[int, ...], *, resends: bool) -> None:
        """Pass a new mount to the keeper."""
        self.made = made
        self.send(f"{made.device} {resends:d}", made.connection, *ledger)

    def take_over(self) -> None:
        """Block until no other process serves the mount."""
        self.send("loaded")
        while not self._receive():
            pass

    def ending(self) -> None:
        """Let the keeper close its connection to the kernel."""
        self.made = None
        self.send("ending")


def split(directory: str, started: Callable[[], None]) -> KeeperChannel:
    """Continue in a child. This process calls `started` after the mount, and becomes its keeper."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    environment = _without(directory)
    sys.stdout.flush()
    sys.stderr.flush()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, keeper.STOPS)
    if server := os.fork():
        there.close()
        for number in keeper.STOPS:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda arrived, _: os.kill(server, arrived))
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        _keep(server, here, directory, started, environment)
    here.close()
    os.environ.pop("NOTIFY_SOCKET", None)  # systemd listens only to the process that it started
    link = KeeperChannel(there, directory)
    link.environment = environment
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return link


def _without(directory: str) -> dict[str, str]:
    """Return the environment without paths below the mount, where a successor would hang."""

    def is_hidden(path: str) -> bool:
        return bool(path) and Path(os.path.realpath(path)).is_relative_to(directory)

    found = dict(os.environ)
    found.pop("NOTIFY_SOCKET", None)
    for name in filter(SEARCHED.match, os.environ):
        if kept := [one for one in found.pop(name).split(":") if not is_hidden(one)]:
            found[name] = ":".join(kept)
    return found


def _keep(
    server: int,
    channel: socket.socket,
    directory: str,
    started: Callable[[], None],
    environment: dict[str, str],
) -> NoReturn:
    message, files, _, _ = socket.recv_fds(channel, 64, 3)
    signal.pthread_sigmask(signal.SIG_BLOCK, keeper.HANDLED)
    if not message:  # the server has printed why it could not mount
        keeper.end_as(os.waitstatus_to_exitcode(os.waitpid(server, 0)[1]))
    started()
    passed = [channel.fileno(), *files]
    for fd in passed:
        os.set_inheritable(fd, True)  # noqa: FBT003
    arguments = [directory, *message.decode().split(), *map(str, (server, *passed))]
    command = [
        sys.executable,
        "-I",
        "-S",
        "-Xutf8",
        keeper.__file__,
        *arguments,
        *sys.orig_argv[1:],
    ]
    os.execve(sys.executable, command, environment)  # noqa: S606
