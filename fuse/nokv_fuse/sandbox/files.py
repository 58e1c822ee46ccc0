"""The files of this machine that a confined command sees."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path
from typing import Final

from nokv.errors import UsageError, quoted
from nokv.types.limits import SYMLINK_HOPS_MAX

SYSTEM: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64")
ETC: Final = (
    *("passwd", "group", "nsswitch.conf", "hosts", "services", "protocols", "mime.types"),
    *("ssl/certs", "ssl/cert.pem", "ssl/openssl.cnf", "ca-certificates", "crypto-policies"),
    *("pki/ca-trust", "pki/tls/certs", "pki/tls/cert.pem", "pki/tls/openssl.cnf"),
    *("alternatives", "ld.so.cache", "localtime", "os-release", "terminfo", "fonts"),
)
"""The parts of /etc that programs need, and that contain no secrets."""
PROCESSORS: Final = "/sys/devices/system/cpu"
"""On ARM64, torch and ONNX Runtime find the processors only here."""

KERNEL: Final = ("/proc", "/sys", "/dev", "/run")
SCRATCH: Final = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108  private ones
INTERPRETERS_MAX: Final = 4
"""Scripts that run scripts, as in execve(2)."""


class Files:
    """The system's programs, the user's grants, scratch folders and the copy.

    Args:
        copy: where the command sees its copy.
        read: the paths of `--read`.
        home: the folder of `--home`, which is created; empty: a temporary one.
        protected: paths without symbolic links that must remain hidden, and what each one is.

    Raises:
        UsageError: a grant does not exist, or overlaps a protected path.
    """

    def __init__(
        self, copy: Path, read: Sequence[str], home: str, protected: Mapping[Path, str]
    ) -> None:
        self._copy = copy
        self._protected = {**protected, **{Path(one): "a system folder" for one in KERNEL}}
        names = (*SYSTEM, PROCESSORS, *(f"/etc/{name}" for name in ETC))
        self._read = {step for one in map(Path, names) if one.exists() for step in steps(one)}
        self._masked = [one for one in protected if is_in(one, self._read) and os.path.exists(one)]  # noqa: PTH110 - never raises
        self._is_home_kept = bool(home)
        self.home = Path(os.path.realpath(os.environ.get("HOME") or "/"))
        if home:
            self.home = self._make_home(home)
            # Otherwise the command could redirect a later grant with a symbolic link.
            self._protected[self.home] = "the folder of --home"
        elif is_in(self.home, [copy, *self._read]) or not self.home.name:
            self.home = SCRATCH[0] / "home"
        for text in read:
            found = self._granted("--read", text)
            if not found[-1].exists():
                raise UsageError(f"--read {text} does not exist")
            self._read.update(found)

    def _make_home(self, text: str) -> Path:
        home = self._granted("--home", text)[-1]
        if is_in(home, [Path("/etc"), *self._read]):
            raise UsageError(f"--home {text} is in a system folder", hint="name a new folder")
        home.mkdir(0o700, parents=True, exist_ok=True)
        return home

    def _granted(self, option: str, text: str) -> list[Path]:
        found = steps(Path(os.path.expanduser(text)))  # noqa: PTH111 - never raises
        if overlap := self._overlap(found):
            hint = "name a path that contains only what the command needs"
            raise UsageError(f"{option} {text} overlaps {overlap}", hint=hint)
        return found

    def _overlap(self, paths: Iterable[Path]) -> str:
        """Return the reason why paths cannot be granted; empty if they can."""
        for path in paths:
            for other, what in self._protected.items():
                if is_in(path, [other]) or is_in(other, [path]):
                    return f"{other}, {what}"
            for other in SCRATCH:
                if is_in(other, [path]):
                    return f"{other}, a scratch folder"
        return ""

    def arguments(self, mounted: str) -> list[str]:
        """Return the arguments of bwrap. `mounted` is the directory that shows the copy outside."""
        made = {one: ["--tmpfs"] for one in (*SCRATCH, self.home)}
        for one in self._read:
            if not is_in(one.parent, self._read):
                is_link = one.is_symlink()
                made[one] = (
                    ["--symlink", str(one.readlink())] if is_link else ["--ro-bind", str(one)]
                )
        for one in self._masked:
            made[one] = ["--tmpfs"] if one.is_dir() else ["--ro-bind", os.devnull]
        if self._is_home_kept:
            made[self.home] = ["--bind", str(self.home)]
        made[self._copy] = ["--bind", mounted]
        return [word for one in sorted(made) for word in (*made[one], str(one))]

    def need_program(self, name: str, cwd: str) -> None:
        """Raise UsageError if a program or its interpreter exists only outside the sandbox."""
        visible = [self._copy, *self._read, *[self.home] * self._is_home_kept]
        missing: list[Path] = []
        for program in programs(name, cwd):
            for step in steps(program):
                if is_in(step, visible):
                    continue
                if overlap := self._overlap([step]):
                    message = f"{step} is not visible in the sandbox: it overlaps {overlap}"
                    raise UsageError(message, hint="move it into the copied directory")
                whole = _installation(step)
                missing.append(step if self._overlap([whole]) else whole)
                visible.append(missing[-1])
        if missing:
            hint = " ".join(f"--read {quoted(str(one))}" for one in missing)
            raise UsageError(f"{name} needs files that the sandbox hides", hint=f"add {hint}")


def steps(path: Path) -> list[Path]:
    """Return the symbolic links on the way to a path, and then its real path."""
    links: list[Path] = []
    here, rest = Path("/"), list(path.absolute().parts)
    while rest:
        name = rest.pop(0)
        step = here.parent if name == ".." else here / name.replace("//", "/")
        if not os.path.islink(step):  # noqa: PTH114 - never raises
            here = step
            continue
        if len(links) == SYMLINK_HOPS_MAX:
            raise UsageError(f"{path} leads through too many symbolic links")
        links.append(step)
        rest[:0] = step.readlink().parts
    return [*links, here]


def is_in(path: Path, folders: Iterable[Path]) -> bool:
    """Return whether a path is one of the folders, or below one."""
    return any(path.parts[: len(one.parts)] == one.parts for one in folders)


def programs(name: str, cwd: str) -> Iterator[Path]:
    """Yield the file that a name starts outside the sandbox, and its interpreters."""
    for _ in range(INTERPRETERS_MAX):
        found = shutil.which(str(Path(cwd, name)) if "/" in name else name)
        if found is None or not Path(found).is_file():
            return
        yield Path(found)
        name = next(iter(shebang(Path(found))), "")


def shebang(program: Path) -> list[str]:
    """Return the interpreter of a script and its arguments, without env(1); empty for no script."""
    line = b""
    with suppress(OSError), open(program, "rb") as file:
        line = file.readline(256).partition(b"\0")[0]
    words = os.fsdecode(line[2:]).split() if line.startswith(b"#!") else []
    return list(dropwhile(lambda one: one[0] == "-" or one.endswith("/env"), words))


def _installation(program: Path) -> Path:
    """Return the folder with a program's libraries, such as a venv; or else the program."""
    if "node_modules" in program.parts:
        return Path(*program.parts[: program.parts.index("node_modules") + 1])
    prefix = program.parent.parent
    has_libraries = any((prefix / name).is_dir() for name in ("lib", "libexec"))
    return prefix if program.parent.name in {"bin", "shims"} and has_libraries else program
