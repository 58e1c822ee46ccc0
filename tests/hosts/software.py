"""Build what the machines run: a Debian image, wheels of NoKV, and wheels of its dependencies."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from nokv.testing.programs import program

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent
CACHE = Path.home() / ".cache/nokv-hosts"
RELEASE = "d39aff51"
"""The commit of the latest release, 0.5.0."""
PYTHON = "python-3.14"
PACKAGES = (
    "systemd-sysv,systemd-container,dbus,ifupdown,openssh-server,sudo,python3-venv,fuse3,"
    "nginx,libnginx-mod-http-js"
)


def _run(*command: object, **options) -> None:
    subprocess.run([*map(str, command)], check=True, **options)


def _cached(name: str, inputs: str, build: Callable[[Path], None]) -> Path:
    """Return a folder that `build` has filled, now or for the same inputs earlier."""
    folder = CACHE / f"{name}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            partial = folder.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            build(partial)
            partial.rename(folder)
    return folder


def image() -> Path:
    """Return the root directory of a Debian 12 without NoKV. Its `python3` is conda-forge's."""
    # In a namespace, because an interrupted debootstrap leaves its mounts behind.
    command = "unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={PACKAGES}"
    mirror = os.environ.get("DEBIAN_MIRROR", "").split()

    def build(to: Path) -> None:
        _run(*command, "bookworm", to, *mirror)
        add_python(to, PYTHON)

    return _cached("debian", f"{PACKAGES} {PYTHON}", build)


def add_python(root: Path, name: str) -> None:
    """Give a Debian a newer `python3` than its own."""
    shutil.copytree(program(name).parents[1], root / "opt/python", symlinks=True)
    # Through a link, its virtual environments would look for the library in the original folder.
    script = root / "usr/local/bin/python3"
    script.write_text('#!/bin/sh\nexec /opt/python/bin/python3 "$@"\n')
    script.chmod(0o755)


def dependencies() -> Path:
    """Return a folder with all wheels that NoKV needs, and the release on Debian's Python."""
    names = [f"requirements/{name}.lock" for name in ("server", "build")]
    locks = {
        PYTHON: "".join((ROOT / name).read_text() for name in names),
        "python-3.11": subprocess.check_output(
            ["git", "show", *(f"{RELEASE}:{name}" for name in names)], cwd=ROOT, text=True
        ),
    }

    def build(to: Path) -> None:
        for python, lock in locks.items():
            pip = sys.executable, "-m", "pip", "--quiet", "--python", program(python)
            with tempfile.NamedTemporaryFile("w") as file:
                file.write(lock)
                file.flush()
                _run(*pip, "wheel", "--use-pep517", "--wheel-dir", to, "-r", file.name)

    return _cached("wheels", "".join(locks.values()), build)


def build(kind: str, to: Path, source: Path = ROOT) -> Path:
    """Return a new `wheel` or `sdist` of NoKV."""
    _run(sys.executable, "-m", "hatchling", "build", "-t", kind, "-d", to, cwd=source)
    return next(to.glob("nokv-*"))


def released(kind: str, commit: str = RELEASE) -> Path:
    """Return the `wheel` or `sdist` of a release."""

    def from_history(to: Path) -> None:
        with tempfile.TemporaryDirectory() as source:
            archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
            _run("tar", "-xC", source, input=archive)
            build(kind, to, Path(source))

    return next(_cached(kind, commit, from_history).glob("nokv-*"))
