"""The files of this machine that a confined command sees."""

from __future__ import annotations

import os
import shutil
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile, product
from pathlib import Path
from typing import Final

from nokv.errors import UsageError, quoted
from nokv.types.limits import SYMLINK_HOPS_MAX
from nokv_fuse.sandbox import conversations
from nokv_fuse.sandbox.environment import GIT_GLOBAL, GIT_INCLUDE
from nokv_fuse.sandbox.home import KeptHome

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
TOOLS: Final = {
    ".venv": ".venv/bin/python",
    "venv": "venv/bin/python",
    "uv.lock": "uv",
    "pnpm-lock.yaml": "pnpm",
    "Cargo.lock": "cargo",
}
"""An entry of a project, and the program that it needs. These are often in the user's home."""
INTERPRETERS_MAX: Final = 4
"""Scripts that run scripts, as in execve(2)."""


class Files:
    """The system's programs, the user's grants, scratch folders and the copy.

    Args:
        copy: where the command sees its copy.
        read: the paths of `--read`.
        home: the folder of `--home`, which is created; empty: a temporary one.
        protected: paths without symbolic links that must remain hidden, and what each one is.
        own: the folders of `--conversations`, relative to the home.
        store: a path at which the command needs a store of packages. It gets its own.

    Raises:
        UsageError: a grant does not exist, or overlaps a protected path.
    """

    def __init__(
        self,
        copy: Path,
        read: Sequence[str],
        home: str,
        protected: Mapping[Path, str],
        own: Sequence[str] = (),
        store: Path | None = None,
    ) -> None:
        self._copy, self.store = copy, store
        self._protected = {**protected, **{Path(one): "a system folder" for one in KERNEL}}
        names = (*SYSTEM, PROCESSORS, *(f"/etc/{name}" for name in ETC))
        self._read = {step for one in map(Path, names) if one.exists() for step in steps(one)}
        self._masked = [one for one in protected if is_in(one, self._read) and os.path.exists(one)]  # noqa: PTH110 - never raises
        self.kept = KeptHome(self._make_home(home)) if home else None
        if self.kept:
            # Otherwise the command could redirect a later grant with a symbolic link.
            self._protected[self.kept.folder] = "the folder of --home"
        for text in read:
            found = self._granted("--read", text)
            if not found[-1].exists():
                raise UsageError(f"--read {text} does not exist")
            self._read.update(found)
        # Tools record paths below the home in a project, so it keeps the user's spelling.
        named = Path(os.environ.get("HOME") or "/").absolute()
        *links, self.home = steps(named)
        if is_in(self.home, [copy, *self._read]) or not self.home.name:
            named = self.home = self.kept.folder if self.kept else SCRATCH[0] / "home"
        else:
            self._read.update(links)
        self.variables = {"HOME": str(named)}
        self._own = {conversations.STORE, *map(Path, (*conversations.KNOWN, *own))}
        self._written: dict[Path, Path] = {}
        """The mount points of the kept home and of its folders, each with its path in that."""
        if self.kept:
            self.variables |= {
                name: str(named / one) for name, one in conversations.DATABASES.items()
            }
            self._written = dict.fromkeys((self.home, self.kept.folder), Path())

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

    def prepare_home(self, place: Path | None = None) -> None:
        """Create the mount points in a kept home. Raises UsageError if a link is in the way.

        `place` is that of the copy's conversations, once the copy exists.
        """
        if self.kept is None:
            return
        for folder, home in product(self._own, (self.home, self.kept.folder)):
            self.kept.make_directory(folder)
            if place and not is_in(home / folder, [self._copy, *self._read]):
                self._written[home / folder] = conversations.source_of(place, folder)
        for source in self._written.values():
            self.kept.make_directory(source)
        mounts = self._mounts("")
        for point, (kind, *words) in mounts.items():
            if (path := self._in_kept_home(point, mounts)) is None:
                continue
            if kind == "--symlink":
                self.kept.make_link(path, words[0])
            elif kind == "--ro-bind" and not Path(words[0]).is_dir():
                self.kept.make_file(path)
            else:
                self.kept.make_directory(path)
        config = self.home / GIT_GLOBAL
        if config not in mounts and (path := self._in_kept_home(config, mounts)):
            self.kept.prepend(path, GIT_INCLUDE)

    @property
    def needs_git_include(self) -> bool:
        """Whether `GIT_GLOBAL` is in a temporary home, which only bwrap can fill."""
        return not (self.kept or is_in(self.home / GIT_GLOBAL, [self._copy, *self._read]))

    def _in_kept_home(self, point: Path, mounts: Container[Path]) -> Path | None:
        """Return the path that a place of the sandbox has in the kept home, if it is there."""
        above = next((one for one in point.parents if one in mounts), None)
        if above is None or above not in self._written:
            return None
        return self._written[above] / point.relative_to(above)

    def _mounts(self, mounted: str) -> dict[Path, list[str]]:
        """Return the option of bwrap, and its source, for each place of the sandbox."""
        made = {one: ["--tmpfs"] for one in (*SCRATCH, self.home)}
        for one in self._read:
            if not is_in(one.parent, self._read):
                is_link = one.is_symlink()
                made[one] = (
                    ["--symlink", str(one.readlink())] if is_link else ["--ro-bind", str(one)]
                )
        for one in self._masked:
            made[one] = ["--tmpfs"] if one.is_dir() else ["--ro-bind", os.devnull]
        if self.kept:
            # It also remains at its own path, which its scripts and settings may contain.
            for point, source in self._written.items():
                made[point] = ["--bind", str(self.kept.folder / source)]
        made[self._copy] = ["--bind", mounted]
        if self.store:
            store, taken = steps(self.store)[-1], [*made, *map(Path, ("/etc", *KERNEL))]
            if not any(is_in(store, [one]) or is_in(one, [store]) for one in taken):
                made[store] = ["--tmpfs"]
        return made

    def arguments(self, mounted: str) -> list[str]:
        """Return the arguments of bwrap. `mounted` is the directory that shows the copy outside."""
        mounts, words = self._mounts(mounted), []
        for point, option in sorted(mounts.items()):
            if option[0] != "--symlink" or self._in_kept_home(point, mounts) is None:
                words += [*option, str(point)]
        return words

    def need_program(self, name: str, cwd: str, more: Sequence[Path] = ()) -> None:
        """Raise UsageError if a program, its interpreter or `more` exists only outside."""
        visible = [self._copy, *self._read]
        if self.kept:
            visible.append(self.kept.folder)
        missing: list[Path] = []
        for program in (*programs(name, cwd), *more):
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

    def hidden_tools(self, project: Path) -> Iterator[UsageError]:
        """Yield a warning for each tool of a project that exists only outside the sandbox."""
        for mark, tool in TOOLS.items():
            try:
                if os.path.lexists(project / mark):
                    self.need_program(tool, str(project), _toolchains(tool))
            except UsageError as error:
                yield error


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


def _toolchains(tool: str) -> list[Path]:
    """Return the folder of rustup, if a tool is one of its proxies."""
    folder = Path(os.environ.get("RUSTUP_HOME") or os.path.expanduser("~/.rustup"))  # noqa: PTH111 - never raises
    with suppress(OSError):
        if (found := shutil.which(tool)) and Path(found).samefile(Path(found).with_name("rustup")):
            return [folder] if folder.exists() else []
    return []


def _installation(program: Path) -> Path:
    """Return the folder with a program's libraries, such as a venv; or else the program."""
    if "node_modules" in program.parts:
        return Path(*program.parts[: program.parts.index("node_modules") + 1])
    if program.with_name("rustup").exists():  # cargo starts the other proxies
        return program.parent
    prefix = program.parent.parent
    has_libraries = any((prefix / name).is_dir() for name in ("lib", "libexec"))
    return prefix if program.parent.name in {"bin", "shims"} and has_libraries else program
