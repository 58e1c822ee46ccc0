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
    """Return the root directory of a Debian 12 without NoKV."""
    # In a namespace, because an interrupted debootstrap leaves its mounts behind.
    command = "unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={PACKAGES}"
    mirror = os.environ.get("DEBIAN_MIRROR", "").split()
    return _cached("debian", PACKAGES, lambda to: _run(*command, "bookworm", to, *mirror))


def dependencies() -> Path:
    """Return a folder with all wheels that the image's Python needs to build and run NoKV."""
    locks = [ROOT / f"requirements/{name}.lock" for name in ("server", "build")]

    def build(to: Path) -> None:
        python = sys.executable if sys.version_info[:2] == (3, 11) else program("python-3.11")
        pip = sys.executable, "-m", "pip", "--quiet", "--python", python
        _run(*pip, "wheel", "--use-pep517", "--wheel-dir", to, *(f"-r{one}" for one in locks))

    return _cached("wheels", "".join(one.read_text() for one in locks), build)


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
