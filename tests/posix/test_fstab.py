"""`mount -t fuse.nokv` and /etc/fstab: mount(8) and umount(8) with the programs of the package."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from tests.posix.conftest import Namespace

pytestmark = pytest.mark.fuse

PIPES: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
PROJECT = Path(__file__).parents[2] / "pyproject.toml"


@pytest.fixture
def fstab(namespace: Namespace, address: str, tmp_path: Path) -> Namespace:
    """Namespaces with the links in /sbin, and a line in /etc/fstab."""
    scripts = tomllib.loads(PROJECT.read_text("utf-8"))["project"]["scripts"]
    for name in ("mount.fuse.nokv", "mount.nokv", "umount.fuse.nokv"):
        module, _, function = scripts[name].partition(":")
        program = tmp_path / name
        program.write_text(f"#!{sys.executable}\nimport {module}\nexit({module}.{function}())\n")
        program.chmod(0o755)
    namespace.nokv("mkdir", "-p", "/runs")
    environment = tmp_path / "environment"
    environment.write_text("# of the mounts\nNOKV_TEST='a b'\n")
    options = f"subdir=/runs,log={namespace.log},environment={environment},_netdev,x-unit=1"
    namespace.shell(f"""
        echo '{address} {namespace.directory} fuse.nokv {options} 0 0' > /mnt/fstab
        mount --bind /mnt/fstab /etc/fstab
        mount -t tmpfs sbin $(realpath /sbin)
        ln -s {tmp_path}/*mount.* /sbin/""")
    return namespace


@pytest.mark.more
def test_a_line_of_fstab(fstab: Namespace, address: str) -> None:
    fstab.shell(f"""
        mount -t fuse.nokv {address} $M -o defaults,allow_other,nofail,log={fstab.log}
        mkdir -p $M/runs/7; umount $M
        mount -a; echo kept > $M/7/f
        mount -a  # finds it mounted""")
    assert fstab.shell("findmnt -no SOURCE $M") == f"{address}\n"
    assert fstab.shell("umount $M; mount $M -o ro; cat $M/7/f") == "kept\n"
    assert "Read-only" in fstab.run("touch", f"{fstab.directory}/7/f").stderr
    fstab.shell("umount $M")


@pytest.mark.mount
def test_a_line_with_the_short_type(fstab: Namespace) -> None:
    script = "sed s/fuse.nokv/nokv/ /mnt/fstab > /mnt/short; mount -T /mnt/short $M"
    assert fstab.shell(f"{script}; findmnt -no FSTYPE $M; umount $M") == "fuse.nokv\n"


@pytest.mark.mount
def test_the_option_of_the_metadata_cache(fstab: Namespace) -> None:
    for options, is_on in (("no-cache-metadata", False), ("cache-metadata", True)):
        fstab.shell(f"unset NOKV_CACHE_METADATA; mount $M -o {options}")
        stats = json.loads(fstab.nokv("stats", str(fstab.directory), "--json"))
        assert (stats.get("delegations") is not None) == is_on
        fstab.shell("umount $M")


@pytest.mark.mount
def test_the_option_of_readers(fstab: Namespace) -> None:
    fstab.nokv("snapshot", "create", "/runs", "--name", "runs")
    fstab.shell("mount $M -o snapshot=runs,readers=1")
    assert json.loads(fstab.nokv("stats", str(fstab.directory), "--json"))["readers"]["limit"] == 1
    fstab.shell("umount $M")


@pytest.mark.mount
def test_options_of_mount(fstab: Namespace, address: str) -> None:
    mount = ("mount", "-t", "fuse.nokv", address, str(fstab.directory), "-o")
    for options, expected in (
        ("colour=red", "unknown argument: --colour=red"),
        ("memory=much", "not a size"),
        ("remount,ro", "cannot remount"),
        ("environment=/absent", "/absent: no such file"),
    ):
        done = fstab.run(*mount, options)
        assert done.returncode, options
        assert expected in done.stderr, done.stderr
    script = "mount $M -o noexec; printf '#!/bin/sh\n' > $M/p; chmod +x $M/p; $M/p || umount $M"
    assert fstab.shell(script) == ""


@pytest.mark.mount
def test_a_dead_mount_is_mounted_again(fstab: Namespace) -> None:
    """Also while a program still uses the dead one."""
    fstab.shell("mount $M; echo synced > $M/f")
    with fstab.start("sh", "-c", "cd $M; echo in; read -r line; ls", **PIPES) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "in\n"
        for again in ("mount $M", "umount $M; mount $M"):
            fstab.signal(signal.SIGKILL)
            assert "not connected" in fstab.run("ls", str(fstab.directory)).stderr
            assert fstab.shell(f"{again}; cat $M/f; findmnt -no SOURCE $M | wc -l") == "synced\n1\n"
        assert "not connected" in program.communicate("\n")[1]
    fstab.shell("umount $M")


@pytest.mark.mount
def test_umount_does_not_wait_for_a_mount_that_hangs(fstab: Namespace) -> None:
    fstab.shell("mount $M")
    fstab.signal(signal.SIGSTOP)
    fstab.shell("umount -f -l $M; ! findmnt $M")
