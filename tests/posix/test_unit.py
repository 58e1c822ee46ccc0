"""The systemd unit of a mount: what systemd runs and sends, without systemd."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from tests.posix.conftest import RELEASE, Namespace
from tests.unit.frame.test_deploy import unit

pytestmark = pytest.mark.fuse


@pytest.mark.mount
def test_the_unit_of_a_mount(namespace: Namespace, tmp_path: Path) -> None:
    found = unit("nokv-mount@.service")
    path, options = found["Environment"].split()
    assert options == "NOKV_MOUNT_OPTIONS="
    (tmp_path / "nokv").write_text(f'#!/bin/sh\nexec {sys.executable} -m nokv "$@"\n')
    (tmp_path / "nokv").chmod(0o755)
    command = found["ExecStart"].replace("%f", str(namespace.directory))
    notify = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(notify)
        systemd.settimeout(60)

        def start() -> subprocess.Popen[str]:
            variables = (f"{path.replace('=', f'={tmp_path}:')}", f"NOTIFY_SOCKET={notify}")
            process = namespace.start(
                *("env", *variables, "NOKV_MOUNT_OPTIONS=--read-only", "sh", "-c"),
                f"exec {command}",
            )
            assert systemd.recv(100) == b"READY=1"
            assert "Read-only" in namespace.run("touch", f"{namespace.directory}/f").stderr
            return process

        with start() as process:
            namespace.signal(signal.SIGKILL)
            assert process.wait(30)
        with start() as process:
            if RELEASE >= (6, 9):
                reload = found["ExecReload"].replace("%f", str(namespace.directory))
                namespace.shell(f"PATH={tmp_path}:$PATH {reload}")
            namespace.signal(getattr(signal, found["KillSignal"]))
            assert process.wait(30) == os.EX_OK
    assert namespace.shell("! findmnt $M") == ""
