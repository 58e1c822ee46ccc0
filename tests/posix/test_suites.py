"""Three public suites on a mount: pjdfstest, fsx and stress-ng.

`make test-mount` installs them. README.md here lists the cases that are skipped.
"""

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

from nokv.testing.programs import program

pytestmark = [pytest.mark.fuse, pytest.mark.mount]

PJDFSTEST: Final = """
features = {{ posix_fallocate = {{}}, rename_ctime = {{}}, utime_now = {{}}, utimensat = {{}} }}
settings = {{ naptime = 0.02, allow_remount = {remounts} }}
dummy_auth = {{ entries = {users} }}
"""

FSX: Final = """
flen = {size}
opsize = {{ max = {length} }}
weights = {{ {weights} }}
"""
WEIGHTS: Final = {
    **dict.fromkeys(("read", "write", "mapread", "mapwrite"), 10),
    **dict.fromkeys(("truncate", "close_open", "invalidate", "fsync", "fdatasync"), 1),
    **dict.fromkeys(("posix_fallocate", "punch_hole", "sendfile", "posix_fadvise"), 1),
    "copy_file_range": 1,
}

STRESSORS: Final = {
    "access": "200",
    "chattr": "4",
    "chdir": "2 --chdir-dirs 64",
    "chmod": "10",
    "chown": "50",
    "copy-file": "50",
    "dentry": "200 --dentries 100",
    "dir": "200 --dir-dirs 100",
    "dirdeep": "200",
    "dirmany": "200",
    "dnotify": "20",
    "fallocate": "10 --fallocate-bytes 4M",
    "fcntl": "50",
    "file-ioctl": "100",
    "filename": "50",
    "flock": "200",
    "fpunch": "2",
    "fsize": "10",
    "hdd": "500 --hdd-bytes 16M",
    "inode-flags": "10",
    "inotify": "4",
    "lease": "50",
    "link": "1",
    "locka": "1000",
    "lockf": "500",
    "lockofd": "1000",
    "mknod": "100",
    "msync": "100 --msync-bytes 4M",
    "open": "500",
    "rename": "200",
    "seek": "500 --seek-size 16M",
    "symlink": "1",
    "sync-file": "50 --sync-file-bytes 4M",
    "touch": "500",
    "utime": "500",
    "xattr": "1",
}
"""The rounds of each stressor, and further options. Those with long rounds stop after STRESS_S."""
STRESS_S: Final = 5


def check(mount: Namespace, *command: object) -> str:
    """Run a program, which must succeed, and return its output."""
    done = mount.run("env", "NO_COLOR=1", "RUST_BACKTRACE=0", *map(str, command), timeout_s=280)
    output = done.stdout + done.stderr
    print(output)
    assert done.returncode == 0, output
    return output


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


@pytest.mark.parametrize(
    ("operations", "size", "length", "weights"),
    [
        pytest.param(10_000, 256 << 10, 64 << 10, {}, id="small"),
        pytest.param(2000, 20 << 20, 1 << 20, {}, id="large"),
        pytest.param(10_000, 256 << 10, 64 << 10, {"mapread": 0, "mapwrite": 0}, id="unmapped"),
        pytest.param(2000, 256 << 10, 64 << 10, {"fsync": 20, "close_open": 10}, id="synced"),
    ],
)
def test_fsx(
    mount: Namespace,
    tmp_path: Path,
    binding: str,
    *,
    operations: int,
    size: int,
    length: int,
    weights: dict[str, int],
) -> None:
    lacking = {"punch_hole": 0} if binding == "pyfuse3" else {}
    chosen = ", ".join(f"{name} = {n}" for name, n in (WEIGHTS | weights | lacking).items())
    settings = tmp_path / "fsx.toml"
    settings.write_text(FSX.format(size=size, length=length, weights=chosen))
    options = ("-f", settings, "-N", operations, "-S", 2, "-P", tmp_path)
    assert "A-OK" in check(mount, program("fsx"), *options, mount.directory / "fsx")


@pytest.mark.parametrize("name", STRESSORS)
def test_stress_ng(mount: Namespace, name: str) -> None:
    folder = mount.directory / f"stress-ng-{name}"
    mount.shell(f"mkdir {folder}")
    # A worker for links needs half a minute to clean up. Those of chattr delete each other's open
    # file, whose flags then cannot be set.
    workers = 1 if name in {"link", "symlink", "chattr"} else 2
    options = (f"--{name}", workers, f"--{name}-ops", *STRESSORS[name].split(), "-t", STRESS_S)
    output = check(mount, "env", "-C", folder, "stress-ng", "--verify", "--metrics-brief", *options)
    assert "skipping" not in output
    assert not mount.shell(f"ls -A {folder}")
