"""The filesystem stressors of stress-ng on a mount."""

from __future__ import annotations

from typing import Final

import pytest
from tests.posix.conftest import Namespace
from tests.posix.suites import stress

pytestmark = [pytest.mark.fuse, pytest.mark.mount]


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
    "locka": "1000",
    "lockf": "500",
    "lockofd": "1000",
    "mknod": "100",
    "msync": "100 --msync-bytes 4M",
    "open": "500",
    "rename": "200",
    "seek": "500 --seek-size 16M",
    "sync-file": "50 --sync-file-bytes 4M",
    "touch": "500",
    "utime": "500",
    "xattr": "1",
}
"""The rounds of each stressor, and further options."""


@pytest.mark.parametrize("name", STRESSORS)
def test_stress_ng(mount: Namespace, name: str) -> None:
    # The workers of chattr delete each other's open file, whose flags then cannot be set.
    stress(mount, name, STRESSORS[name], workers=1 if name == "chattr" else 2)
