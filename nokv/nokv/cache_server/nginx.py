"""Configures and runs the nginx of a shared cache."""

from __future__ import annotations

import asyncio
import os
import re
import resource
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from string import Template
from typing import Final, NamedTuple

from nokv.errors import ConfigError
from nokv.types.limits import BLOCK_BYTES

MODULES: Final = tuple(
    Path(f"/usr/{folder}/nginx/modules/ngx_http_js_module.so") for folder in ("lib", "lib64")
)
"""The places of njs on Debian and Ubuntu, and on RHEL and Amazon Linux."""
VERSION_MIN: Final = (1, 19, 1)
"""The first nginx with `min_free`."""
INSTALL: Final = (
    "apt install nginx libnginx-mod-http-js; elsewhere, install nginx and nginx-module-njs"
    " from nginx.org"
)
FILES_MAX: Final = 65_536
INDEX_SHARE: Final = 1000
"""An entry of the index has 128 bytes, so this is enough for objects of 128 KB."""
FREE_BYTES: Final = 1 << 30
"""nginx evicts objects to keep this much of the disk free, or a twentieth of a small disk."""
POLL_S: Final = 0.02


class Settings(NamedTuple):
    """The options of `nokv cache serve`."""

    folder: Path
    size_bytes: int
    age_s: int
    listen: str
    cert: Path
    key: Path


class _Template(Template):
    delimiter = "@"


def find_nginx() -> str:
    """Return the path of the system's nginx. Raises ConfigError if it cannot serve a cache."""
    program = shutil.which("nginx", path="/usr/sbin")
    if program is None:
        raise ConfigError("a shared cache needs nginx", hint=INSTALL)
    _find_module()
    text = subprocess.run([program, "-v"], capture_output=True, text=True, check=False).stderr
    version = re.search(r"/(\d+)\.(\d+)\.(\d+)", text)
    if version and tuple(map(int, version.groups())) < VERSION_MIN:
        wanted = ".".join(map(str, VERSION_MIN))
        message = f"a shared cache needs nginx {wanted} or newer, got {version[0][1:]}"
        raise ConfigError(message, hint="install nginx and nginx-module-njs from nginx.org")
    return program


def _find_module() -> Path:
    for path in MODULES:
        if path.exists():
            return path
    raise ConfigError("a shared cache needs nginx's module njs", hint=INSTALL)


def write_access(settings: Settings, volume: str, key: bytes) -> None:
    """Write the script that checks requests. nginx reads it at its start, and after SIGHUP."""
    _write(settings, "access.js", volume=volume, key=key.hex())


def _write(settings: Settings, name: str, **values: object) -> None:
    template = _Template(Path(__file__).with_name(name).read_text(encoding="utf-8"))
    (settings.folder / name).write_text(template.substitute(values), encoding="utf-8")


def _configure(settings: Settings) -> None:
    folder, files = settings.folder, min(FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    for name in "cache.crt", "cache.key", "gate.sock", "inner.sock", "nginx.pid":
        (folder / name).unlink(missing_ok=True)
    (folder / "cache.crt").symlink_to(settings.cert.absolute())
    (folder / "cache.key").symlink_to(settings.key.absolute())
    _write(
        settings,
        "nginx.conf",
        module=_find_module(),
        user="" if os.geteuid() else "user root;",  # nobody could not enter the folder
        workers=len(os.sched_getaffinity(0)),
        files=files,
        connections=files // 4,
        index_bytes=max(1 << 20, settings.size_bytes // INDEX_SHARE),
        free_bytes=min(FREE_BYTES, max(4 * BLOCK_BYTES, shutil.disk_usage(folder).total // 20)),
        **settings._asdict(),
    )


@asynccontextmanager
async def running(settings: Settings) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run nginx during a block, which begins when it listens. Its output has one line a request."""
    _configure(settings)
    nginx = await asyncio.create_subprocess_exec(
        *("setpriv", "--pdeathsig=TERM", find_nginx(), "-p", "/proc/self/cwd", "-c", "nginx.conf"),
        stdout=asyncio.subprocess.PIPE,
        cwd=settings.folder,
        env={"PATH": os.defpath},
        start_new_session=True,
    )
    try:
        while not (settings.folder / "nginx.pid").exists():
            if nginx.returncode is not None:
                raise ConfigError("nginx did not start", hint="see its message above")
            await asyncio.sleep(POLL_S)
        yield nginx
    finally:
        with suppress(ProcessLookupError):  # its workers would outlive a killed master
            os.killpg(nginx.pid, signal.SIGKILL)
        await nginx.communicate()
