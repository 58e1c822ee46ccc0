"""`mount -t fuse.nokv` and lines of /etc/fstab: the programs that mount(8) and umount(8) start.

They are `mount.fuse.nokv` and `umount.fuse.nokv`, and need links in /sbin. `mount.nokv` is the same
for lines with the type `nokv`. That is not the usual name, because `mount -t nokv` means every type
except `kv`.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from nokv.cli.exit_codes import EXIT_USAGE
from nokv.cli.fstab_lines import options_in, read_lines
from nokv.cli.main import main

ENVIRONMENT: Final = "/etc/nokv/environment"
"""Variables such as credentials, because a mount at boot inherits none."""

WITHOUT_EFFECT: Final = re.compile(
    r"defaults|rw|async|exec|nosuid|nodev|_netdev|nofail|(no)?auto|(no)?users?|owner|group|loud"
    r"|silent|(no)?((rel|strict|dir)?a|lazy)time|comment|[xX]-.*|allow_other|default_permissions"
)
"""Options that mount(8) handles itself, or that every mount of NoKV fulfils."""

OWN_SCOPE: Final = ("systemd-run", "--scope", "--quiet", "--property=DefaultDependencies=no")
"""Runs a program that a shutdown does not stop. It ends when systemd unmounts its directory."""


def mount() -> int:
    """Run `nokv mount` with the arguments of the system's `mount`. Return the exit code."""
    parser = argparse.ArgumentParser(prog="mount.fuse.nokv")
    parser.add_argument("source", metavar="CLUSTER")
    parser.add_argument("directory", metavar="DIR")
    parser.add_argument("-o", dest="options", default="", metavar="OPTIONS")
    parser.add_argument("-f", dest="fake", action="store_true")
    for flag in ("-n", "-s", "-v"):
        parser.add_argument(flag, action="store_true")
    asked = parser.parse_args()
    names = options_in(asked.options)
    if "remount" in names:
        sys.stderr.write("mount.fuse.nokv: cannot remount: unmount the directory, then mount it\n")
        return EXIT_USAGE
    arguments = arguments_of(names)
    if not any(one.startswith("--environment=") for one in arguments):
        arguments += _environment()
    if asked.fake or ("write-back" in names and _is_mounted(asked.source, asked.directory, names)):
        return 0
    if not asked.v:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    # `mount -a` and systemd compare the source to the one in fstab to see what is mounted.
    source = f"--source={asked.source}"
    command = ["mount", "--daemon", source, *arguments, "--", asked.source, asked.directory]
    if _ends_with_caller():
        program = [*OWN_SCOPE, sys.executable, "-P", "-m", "nokv", *command]
        return subprocess.run(program, stdout=sys.stdout, check=False).returncode
    return main(command)


def _ends_with_caller() -> bool:
    """Return whether systemd would end root's mount with a login or service, before the jobs."""
    try:
        return (
            not os.geteuid()
            and Path("/proc/1/comm").read_bytes() == b"systemd\n"
            and Path("/proc/1/ns/mnt").samefile("/proc/self/ns/mnt")
            and b".mount\n" not in Path("/proc/self/cgroup").read_bytes()
            and Path("/run/systemd/private").exists()
            and shutil.which(OWN_SCOPE[0]) is not None
        )
    except OSError:
        return False


def _environment() -> list[str]:
    return [f"--environment={ENVIRONMENT}"] if os.access(ENVIRONMENT, os.R_OK) else []


def _is_mounted(addresses: str, directory: str, options: list[str]) -> bool:
    """Return whether a line with write-back is mounted.

    mount(8) asks if the source differs from the line's, as in mounts that 0.4.0 has made.
    """
    from nokv.host.mounts import find_mount, process_of, real_path

    path = real_path(directory)
    subdirs = [one.removeprefix("subdir=") for one in options if one.startswith("subdir=")]
    found, source = find_mount(path), f"nokv:{addresses}{''.join(subdirs[-1:]).rstrip('/')}"
    return bool(found and found.written and found.source == source and process_of(path))


def arguments_of(options: list[str]) -> list[str]:
    """Return the arguments of `nokv mount` for options of mount(8). Unknown ones remain."""
    arguments = []
    for option in options:
        name, equals, value = option.partition("=")
        if name == "ro":
            arguments.append("--read-only")
        elif not WITHOUT_EFFECT.fullmatch(name):
            arguments.append(f"--{name}{equals}{value}")
    return arguments


def umount() -> int:
    """Run `nokv umount` with the arguments of the system's `umount`. Return the exit code.

    With -f or -l, the kernel unmounts at once, and nothing waits for the mount's process.
    """
    from nokv.host.mounts import real_path

    parser = argparse.ArgumentParser(prog="umount.fuse.nokv")
    parser.add_argument("directory", metavar="DIR")
    for flag in ("-f", "-l", "-n", "-r", "-v"):
        parser.add_argument(flag, action="store_true")
    parser.add_argument("-t", metavar="TYPE")
    asked = parser.parse_args()
    if asked.f or asked.l:
        internal = ["umount", "--internal-only", *sys.argv[1:]]
        return subprocess.run(internal, check=False).returncode
    environment = _environment()
    for line in read_lines(Path("/etc/fstab")):
        is_readable = line.environment and os.access(line.environment, os.R_OK)
        if is_readable and real_path(line.field(1)) == real_path(asked.directory):
            environment = [f"--environment={line.environment}"]
    return main(["umount", *environment, "--", asked.directory])
