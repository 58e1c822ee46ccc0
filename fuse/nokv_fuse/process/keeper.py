"""The keeper: holds the connection to the kernel and the ledger, and starts successors.

The process that was started runs this file once the mount is ready. It imports nothing of NoKV, so
it needs little memory, and a broken installation does not harm it. Later builds talk to it, so its
messages and the arguments of a successor never change.

| message | from | meaning |
|---|---|---|
| `reload`, with a socket | server | start a successor, which talks to the server on that socket |
| `cancel` | server | kill that successor |
| `started` | successor | it has imported its modules |
| `loaded` | successor | it has the tables. The keeper kills the server, if there is one |
| `go RESTARTS RELOADS` | keeper | the successor is the server now |
| `stop COUNT` | keeper | so many signals have asked the keeper to end the mount |
| `ending` | server | the directory is unmounted: it needs no successor |
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import socket
import struct
import sys
import time
from contextlib import suppress

SUCCESSOR = "nokv_fuse.commands.successor"

CRASHES_MAX, CRASHES_S = 5, 60.0
"""The mount ends at so many crashes within this time."""

GIVEN_UP = 75
"""The exit code of a successor that has waited for the cluster as long as programs do."""

START_S = 60.0
"""The mount ends if a successor needs longer to start. It may be waiting for the mount itself."""

CHECK_S = 0.5
"""How often the keeper looks for a server that was killed, but cannot end."""

STOPS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
HANDLED = (*STOPS, signal.SIGTSTP, signal.SIGCHLD)

RESEND = struct.pack("<IiQ", 16, 7, 0)
"""NOTIFY_RESEND: the kernel queues all requests again that were read and not answered."""

MNT_FORCE = 1
PR_SET_PDEATHSIG, PR_SET_DUMPABLE = 1, 4


def is_connected(connection: int) -> bool:
    """Return whether the kernel still uses a connection."""
    poll = select.poll()
    poll.register(connection, 0)
    return not poll.poll(0)


def abort(connection: int, directory: str, device: str) -> None:
    """Abort the mount of a connection. It remains at its directory.

    Closing the connection is not enough if a thread of a killed process waits for a reply.
    The first way needs the filesystem fusectl, and the second one needs root.
    """
    control = f"/sys/fs/fuse/connections/{device.partition(':')[2]}/abort"
    with suppress(OSError), open(control, "wb") as switch:
        if is_connected(connection):  # otherwise another mount may have the device by now
            switch.write(b"1")
    if not is_connected(connection):
        return
    with suppress(OSError):
        root = os.open(directory, os.O_PATH)
        with open(f"/proc/self/fdinfo/{root}", "rb") as file:
            number = file.read().partition(b"mnt_id:")[2].split()[0]
        with open("/proc/self/mountinfo", "rb") as file:
            if any(line.split()[0:3:2] == [number, device.encode()] for line in file):
                ctypes.CDLL(None).umount2(b"/proc/self/fd/%d" % root, MNT_FORCE)
        os.close(root)


def end_as(code: int) -> None:
    """End with a child's exit code, or by its signal if the code is negative."""
    if code < 0:
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0)  # the child has left the core file
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    os._exit(code if code >= 0 else 128 - code)


def _is_zombie(process: int) -> bool:
    """Return whether the first thread has ended. Another one may wait for the successor's reply."""
    with suppress(OSError), open(f"/proc/{process}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()[0] == b"Z"
    return False


def _log_error(text: str) -> None:
    with suppress(OSError):
        os.write(2, f"{time.strftime('%Y-%m-%d %H:%M:%S')} ERROR nokv.mount: {text}\n".encode())


class Child:
    """A server, or a successor that is starting."""

    def __init__(self, process: int, channel: socket.socket) -> None:
        self.process = process
        self.channel = channel
        self.is_open = True
        self.code: int | None = None
        """Its exit code, once it was reaped."""
        self.due_s = time.monotonic() + START_S
        """When a successor must have sent `started`."""
        channel.setblocking(False)  # noqa: FBT003

    @property
    def is_late(self) -> bool:
        """Whether a successor has needed too long to start."""
        return time.monotonic() > self.due_s

    def send(self, text: str) -> None:
        """Send a message, unless the process has ended or does not read."""
        with suppress(OSError):
            self.channel.send(text.encode())

    def signal(self, number: int) -> None:
        """Send a signal, unless the id may belong to another process by now."""
        if self.code is None:
            os.kill(self.process, number)

    def kill(self) -> None:
        """Kill the process, and wait until it does nothing any more."""
        self.signal(signal.SIGKILL)
        end_s = time.monotonic() + 10 * CHECK_S
        while self.code is None:
            found, status = os.waitpid(self.process, os.WNOHANG)
            if found:
                self.code = os.waitstatus_to_exitcode(status)
            elif time.monotonic() > end_s or (_is_zombie(self.process) and self._is_stuck()):
                self.code = -signal.SIGKILL
            else:
                time.sleep(0.002)
        self.channel.close()

    def _is_stuck(self) -> bool:
        """Return whether the other threads need longer than is normal to end."""
        time.sleep(0.05)
        return os.waitid(os.P_PID, self.process, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None


class Keeper:
    """Runs until the mount has ended.

    Args:
        server: the first one.
        files: the connection to the kernel, and the two files of the ledger.
        directory, device: the mount.
        resends: whether the kernel knows NOTIFY_RESEND.
    """

    def __init__(
        self, server: Child, files: list[int], directory: str, device: str, *, resends: bool
    ) -> None:
        self._server: Child | None = server
        self._successor: Child | None = None
        self._files = files
        self._directory = directory
        self._device = device
        self._resends = resends
        self._is_ending = False
        self._crashes: list[float] = []
        self._code = 0
        """The exit code of the last crash."""
        self._stops = self._restarts = self._reloads = 0

    def run(self) -> None:
        """Wait for signals, messages and the end of children."""
        woken, waking = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(waking)
        for number in HANDLED:
            is_ignored = signal.getsignal(number) == signal.SIG_IGN
            if not (is_ignored and number in {signal.SIGHUP, signal.SIGTSTP}):
                signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDLED)
        while True:
            poll = select.poll()
            poll.register(woken, select.POLLIN)
            for child in (self._server, self._successor):
                if child is not None and child.is_open:
                    poll.register(child.channel, select.POLLIN)
            poll.poll(CHECK_S * 1000)
            with suppress(BlockingIOError):
                for arrived in os.read(woken, 64):
                    self._signalled(arrived)
            self._reap()
            self._check()

    def _signalled(self, number: int) -> None:
        child = self._server or self._successor
        assert child is not None
        if number in STOPS:
            self._stops += 1
            child.send(f"stop {self._stops}")
        elif number == signal.SIGTSTP:
            child.signal(number)

    def _reap(self) -> None:
        """Note the exit codes of children. After Ctrl-Z, stop once the server has."""
        with suppress(ChildProcessError):
            while (found := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
                for child in (self._server, self._successor):
                    if child is None or child.process != found[0]:
                        continue
                    if not os.WIFSTOPPED(found[1]):
                        child.code = os.waitstatus_to_exitcode(found[1])
                    elif os.WSTOPSIG(found[1]) == signal.SIGTSTP:
                        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
                        signal.raise_signal(signal.SIGTSTP)  # returns after SIGCONT
                        signal.signal(signal.SIGTSTP, handler)
                        child.signal(signal.SIGCONT)

    def _check(self) -> None:
        if (server := self._server) is not None:
            has_ended = server.code is not None or _is_zombie(server.process)
            self._listen(server)
            if has_ended:
                self._server = None
                self._drop_successor()
                self._replace(server)
        if (successor := self._successor) is None:
            return
        if successor.code is None:
            self._listen(successor)
        elif self._server is None:
            self._replace(successor)
        else:
            self._drop_successor()
        if self._server is None and not is_connected(self._files[0]):
            self._drop_successor()
            end_as(self._code)
        if self._server is None and self._successor is successor and successor.is_late:
            _log_error(
                f"process {successor.process} did not start in {START_S:g} s: giving up the mount"
            )
            self._drop_successor()
            abort(self._files[0], self._directory, self._device)
            end_as(1)

    def _listen(self, child: Child) -> None:
        while child.is_open:
            try:
                message, files, _, _ = socket.recv_fds(child.channel, 64, 1)
            except BlockingIOError:
                return
            except ConnectionError:  # it has ended without reading all messages
                continue
            if not message:
                child.is_open = False
            elif message == b"reload":
                self._drop_successor()
                with suppress(OSError):  # the server finds its socket closed
                    self._start(files[0])
                os.close(files[0])
            elif message == b"cancel":
                self._drop_successor()
            elif message == b"started":
                child.due_s = float("inf")
            elif message == b"loaded":
                self._promote(child)
            elif message == b"ending" and not self._is_ending:
                self._is_ending = True
                os.close(self._files[0])

    def _drop_successor(self) -> None:
        if self._successor is not None:
            self._successor.kill()
            self._successor = None

    def _start(self, peer: int = -1) -> None:
        """Start a successor. For a reload, its errors go to the socket `peer`."""
        here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
        try:
            if not (process := os.fork()):
                self._become_successor(there.fileno(), peer)
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDLED)
            there.close()
        self._successor = Child(process, here)

    def _become_successor(self, channel: int, peer: int) -> None:
        try:
            # Until it has its `KeeperChannel`. This file cannot import `nokv.host.parent_death`.
            if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL):
                raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
            errors = -1
            if peer >= 0:
                errors = os.dup(2)
                os.dup2(peer, 2)
                os.set_inheritable(peer, False)  # noqa: FBT003
            passed = [channel, errors, *self._files]
            for fd in (one for one in passed if one >= 0):
                os.set_inheritable(fd, True)  # noqa: FBT003
            command = [sys.executable, "-P", "-Xutf8", "-m", SUCCESSOR, self._directory]
            os.execv(sys.executable, [*command, *map(str, passed)])  # noqa: S606
        except OSError as error:
            os.write(2, f"{sys.executable}: {error.strerror}\n".encode())
        finally:
            os._exit(1)

    def _promote(self, successor: Child) -> None:
        if self._server is None:
            self._restarts += 1
        else:
            self._server.kill()
            self._resend()
            self._reloads += 1
        self._server, self._successor = successor, None
        successor.send(f"go {self._restarts} {self._reloads}")
        successor.send(f"stop {self._stops}")

    def _resend(self) -> None:
        """Queue the unanswered requests again. Programs can be killed while theirs is queued."""
        with suppress(OSError):  # the mount has ended
            os.write(self._files[0], RESEND)

    def _replace(self, child: Child) -> None:
        """Start a successor for a process that has ended, or end as it did."""
        child.kill()
        assert child.code is not None
        if self._is_ending or not is_connected(self._files[0]):
            end_as(child.code)
        now_s, self._code = time.monotonic(), child.code or 1
        self._crashes = [one for one in self._crashes if one > now_s - CRASHES_S] + [now_s]
        how = f"signal {-child.code}" if child.code < 0 else f"exit code {child.code}"
        if self._resends and len(self._crashes) < CRASHES_MAX and child.code != GIVEN_UP:
            _log_error(f"process {child.process} has crashed with {how}: starting another one")
            self._resend()
            with suppress(OSError):
                self._start()
                return
        if self._resends:
            _log_error(f"process {child.process} has ended with {how}: giving up the mount")
        abort(self._files[0], self._directory, self._device)
        end_as(1 if child.code == GIVEN_UP else self._code)


def main() -> None:
    """Keep a mount. The original command follows the arguments, for ps(1)."""
    directory, device, *numbers = sys.argv[1:9]
    resends, server, channel, *files = map(int, numbers)
    for fd in (channel, *files):
        os.set_inheritable(fd, False)  # noqa: FBT003
    first = Child(server, socket.socket(fileno=channel))
    Keeper(first, files, directory, device, resends=bool(resends)).run()


if __name__ == "__main__":
    main()
