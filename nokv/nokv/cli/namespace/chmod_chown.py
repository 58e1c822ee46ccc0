"""`nokv chmod` and `chown`: change permission bits and owners, also of whole trees (-R)."""

from __future__ import annotations

import argparse
import grp
import pwd
import re
import stat
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv.cli.arguments import add_flag, set_command
from nokv.cli.connection import Work, own_umask, with_client
from nokv.cli.error_output import each
from nokv.cli.namespace.outcomes import Failures
from nokv.cli.paths import CHANGE, add_path

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.types.values import Attr


_OCTAL: Final = re.compile(r"[0-7]{1,4}")
_CLAUSE: Final = r"[ugoa]*(?:[-+=](?:[ugo]|[rwxXst]*))+"
_SYMBOLIC: Final = re.compile(f"{_CLAUSE}(?:,{_CLAUSE})*")
_ACTION: Final = re.compile(r"([-+=])([ugo]|[rwxXst]*)")

_REACH: Final = {"u": 0o4700, "g": 0o2070, "o": 0o1007, "a": 0o7777}
_SHIFT: Final = {"u": 6, "g": 3, "o": 0}
_BITS: Final = {"r": 0o444, "w": 0o222, "x": 0o111, "s": 0o6000, "t": 0o1000}


def _add_paths(parser: argparse.ArgumentParser, work: Work) -> None:
    add_path(parser, "paths", CHANGE, "a file or directory", "+")
    add_flag(parser, "-R --recursive", "change everything below directories too")
    set_command(parser, with_client(work))


# ---------------------------------------------------------------- chmod


def mode_text(text: str) -> str:
    """Argument type: a mode in the syntax of chmod(1)."""
    if not (_OCTAL.fullmatch(text) or _SYMBOLIC.fullmatch(text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a mode: write 644, u+x or go-w,a+r")
    return text


def changed_mode(text: str, mode: int, *, directory: bool, umask: int) -> int:
    """Return the permission bits that `chmod TEXT` makes of `mode`.

    As in GNU chmod, a directory keeps its set-user-ID and set-group-ID bits unless a symbolic mode
    names them, and `umask` limits clauses without u, g, o or a.
    """
    if _OCTAL.fullmatch(text):
        return int(text, 8)
    mode &= 0o7777
    for clause in text.split(","):
        first = _ACTION.search(clause)
        assert first is not None
        reach = 0
        for who in clause[: first.start()]:
            reach |= _REACH[who]
        for action, what in _ACTION.findall(clause, first.start()):
            if what in _SHIFT:
                bits = (mode >> _SHIFT[what] & 0o7) * 0o111
            else:
                bits = sum(_BITS[one] for one in set(what) - {"X"})
                if "X" in what and (directory or mode & 0o111):
                    bits |= 0o111
            spared = 0o6000 & ~(bits & (reach or 0o7777)) if directory else 0
            bits &= (reach or ~umask) & ~spared
            if action == "=":
                mode = mode & ((~reach if reach else 0) | spared) | bits
            else:
                mode = mode | bits if action == "+" else mode & ~bits
    return mode


class GivenMode(int):
    """Permission bits from the command line, which the umask does not limit."""


def new_mode(text: str) -> GivenMode:
    """Argument type: permission bits of a new directory, as for mkdir(1): 750 or u=rwx,g=rx,o=."""
    return GivenMode(changed_mode(mode_text(text), 0o777, directory=True, umask=own_umask()))


def add_chmod(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv chmod`."""
    # Like "-1", which argparse takes for a number and not for a flag, "-w" is a mode.
    parser._negative_number_matcher = re.compile("-[rwxXstugo]")  # noqa: SLF001
    parser.epilog = (
        "An octal mode sets all bits, so 775 clears the set-group-ID bit of a directory."
        " To keep it, write 2775 or a symbolic mode."
    )
    parser.add_argument(
        "mode", type=mode_text, metavar="MODE", help="octal (644) or symbolic (u+x, go-w, a=rX)"
    )
    _add_paths(parser, _chmod)


async def _chmod(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.owners import chmod_tree

    umask = own_umask()

    def mode_of(attr: Attr) -> int:
        return changed_mode(options.mode, attr.mode, directory=stat.S_ISDIR(attr.mode), umask=umask)

    async def one(path: str) -> int:
        if options.recursive:
            await chmod_tree(fs, path, mode_of, failures := Failures())
            return failures.finish()
        is_octal = _OCTAL.fullmatch(options.mode)
        await fs.chmod(path, int(options.mode, 8) if is_octal else mode_of(await fs.stat(path)))
        return 0

    return await each(options.paths, one)


# ---------------------------------------------------------------- chown


class Owner(NamedTuple):
    """The new owner of a file; None leaves the user or group unchanged."""

    uid: int | None
    gid: int | None


def owner(text: str) -> Owner:
    """Argument type: `USER`, `USER:GROUP`, `USER:` or `:GROUP`, resolved on this machine."""
    user, colon, group = text.partition(":")
    if not user and not group:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not an owner: write USER, USER:GROUP or :GROUP"
        )
    uid = gid = None
    if user:
        try:
            found = pwd.getpwnam(user)
            uid, gid = found.pw_uid, found.pw_gid if colon else None
        except KeyError:
            uid = _number(user, "user")
            if colon and not group:
                message = f"user {user} has no login group on this machine: name the group"
                raise argparse.ArgumentTypeError(message) from None
    if group:
        try:
            gid = grp.getgrnam(group).gr_gid
        except KeyError:
            gid = _number(group, "group")
    return Owner(uid, gid)


def _number(text: str, what: str) -> int:
    if not re.fullmatch(r"[0-9]{1,10}", text):
        message = f"this machine has no {what} {text!r}: use a number"
        raise argparse.ArgumentTypeError(message)
    return int(text)


def add_chown(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv chown`."""
    parser.add_argument(
        "owner",
        type=owner,
        metavar="OWNER",
        help="USER, USER:GROUP, :GROUP, or USER: for the user's login group; names of this "
        "machine, or numbers",
    )
    _add_paths(parser, _chown)


async def _chown(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.owners import chown, chown_tree

    async def tree(path: str) -> int:
        uid, gid = options.owner
        await chown_tree(fs, path, uid, gid, failures := Failures())
        return failures.finish()

    if options.recursive:
        return await each(options.paths, tree)
    return await each(options.paths, lambda path: chown(fs, path, *options.owner))
