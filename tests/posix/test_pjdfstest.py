"""pjdfstest on a mount. README.md here lists the cases that are skipped."""

from __future__ import annotations

import grp
import os
import pwd
import re
import shutil
from pathlib import Path
from typing import Final

import pytest
from tests.posix.conftest import Namespace
from tests.posix.suites import COMPILES, check

from nokv.testing.programs import program

pytestmark = [pytest.mark.fuse, pytest.mark.mount, COMPILES]


PJDFSTEST: Final = """
features = {{ posix_fallocate = {{}}, rename_ctime = {{}}, utime_now = {{}}, utimensat = {{}} }}
settings = {{ naptime = 0.02, allow_remount = {remounts} }}
dummy_auth = {{ entries = {users} }}
"""


def pjdfstest(mount: Namespace, folder: Path, *, remounts: bool) -> dict[str, str]:
    """Run all cases, or those that remount, and return the result of each."""
    users = [[name, grp.getgrgid(pwd.getpwnam(name).pw_gid)[0]] for name in ("nobody", "daemon")]
    settings = folder / "pjdfstest.toml"
    settings.write_text(PJDFSTEST.format(remounts=str(remounts).lower(), users=users))
    # `enametoolong_path` panics on any filesystem below a path of 9 characters, as the mount has.
    mount.shell("mkdir -p $M/pjdfstest")
    # The helper of mount(8) for FUSE would start a second mount instead of remounting.
    wrapper = folder / "mount"
    wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("mount")} --internal-only "$@"\n')
    wrapper.chmod(0o755)
    places = ("-p", mount.directory / "pjdfstest", "-s", mount.directory.parent)
    command = (f"PATH={folder}:{os.environ['PATH']}", program("pjdfstest"), "-c", settings)
    output = check(mount, *command, *places, "erofs" * remounts)
    return dict(re.findall(r"^(\S+::\S+) +(\w+)$", output, re.MULTILINE))


def test_pjdfstest(mount: Namespace, tmp_path: Path) -> None:
    # Other cases leave files open, which prevents a read-only remount on any filesystem.
    results = pjdfstest(mount, tmp_path, remounts=False) | pjdfstest(mount, tmp_path, remounts=True)
    assert len(results) == 398
    assert [name for name, result in results.items() if result != "ok"] == ["link::link_count_max"]
