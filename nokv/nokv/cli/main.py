"""The entry point of `nokv`: the list of commands and the argument parser.

Only the module of the chosen command is imported, which keeps the start fast.

Exit codes: 0 success, 1 failure, 2 wrong usage or configuration, 130 interrupted, 141 the reader of
the output closed it. SIGTERM and SIGHUP end the process after its cleanup. `nokv serve` exits with
70 if a node cannot guarantee its state.
"""

from __future__ import annotations

import argparse
import atexit
import gc
import importlib
import io
import os
import re
import sys
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from nokv._guard import missing_extra, refuse_optimised
from nokv.cli.arguments import add_action, add_cluster, filled
from nokv.cli.exit_codes import (
    EXIT_BROKEN_PIPE,
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_USAGE,
    USAGE_CODES,
)
from nokv.cli.signals import ended_by_signals


class Command(NamedTuple):
    """A command's module, and its summary in `nokv --help`.

    The module has a function `add_NAME`, which adds the command's arguments and sets `run`.
    """

    module: str
    summary: str


GROUPS: Final = {
    "files and directories": {
        "put": Command(
            "nokv.cli.namespace.put_get_cat",
            "copy local files or directories (-r) into the namespace",
        ),
        "get": Command(
            "nokv.cli.namespace.put_get_cat",
            "copy files or directories (-r) to this machine, verified",
        ),
        "cat": Command(
            "nokv.cli.namespace.put_get_cat", "write files to standard output, verified"
        ),
        "publish": Command(
            "nokv.cli.namespace.publish", "publish a local directory as one atomic change"
        ),
        "ls": Command("nokv.cli.namespace.listing", "list directories"),
        "stat": Command(
            "nokv.cli.namespace.listing", "show all attributes of files and directories"
        ),
        "tree": Command(
            "nokv.cli.namespace.listing", "show everything below a directory as a tree"
        ),
        "du": Command(
            "nokv.cli.namespace.listing", "count the entries and bytes below directories"
        ),
        "mkdir": Command("nokv.cli.namespace.names", "create directories"),
        "rmdir": Command("nokv.cli.namespace.names", "remove empty directories"),
        "rm": Command(
            "nokv.cli.namespace.names", "remove files, or directories with all their contents (-r)"
        ),
        "mv": Command("nokv.cli.namespace.names", "rename or move files and directories"),
        "cp": Command(
            "nokv.cli.namespace.copy", "copy files within the namespace, without moving any bytes"
        ),
        "ln": Command("nokv.cli.namespace.names", "create a hard link, or a symbolic link (-s)"),
        "chmod": Command("nokv.cli.namespace.chmod_chown", "change permission bits"),
        "chown": Command("nokv.cli.namespace.chmod_chown", "change the owner and group"),
        "trash": Command(
            "nokv.cli.namespace.trash", "list, restore and delete what was removed or replaced"
        ),
        "quota": Command("nokv.cli.namespace.quota", "set, get and clear limits on directories"),
        "watch": Command("nokv.cli.namespace.watch", "stream changes to a directory"),
    },
    "snapshots, clones and history": {
        "snapshot": Command(
            "nokv.cli.namespace.snapshot", "create, schedule, list, renew and delete snapshots"
        ),
        "rollback": Command(
            "nokv.cli.namespace.rollback", "restore a path from a snapshot or from its history"
        ),
        "clone": Command(
            "nokv.cli.namespace.clone_workspace",
            "create a writable copy of a directory without copying data",
        ),
        "workspace": Command(
            "nokv.cli.namespace.clone_workspace",
            "create, convert, list and delete workspaces and clones",
        ),
        "run": Command(
            "nokv.cli.mount.run",
            "run a command in a clone, which you then merge or discard",
        ),
        "diff": Command(
            "nokv.cli.namespace.diff", "show what changed between two states of a directory"
        ),
        "merge": Command(
            "nokv.cli.namespace.merge",
            "bring the changes of a clone into its origin, or the reverse",
        ),
        "log": Command(
            "nokv.cli.namespace.log",
            "list the snapshots, rollbacks, accepts and merges of a directory",
        ),
        "lineage": Command(
            "nokv.cli.namespace.log", "show which change produced the contents of a file"
        ),
        "history": Command(
            "nokv.cli.namespace.history_revert",
            "list the earlier states of a file or directory, also a removed one",
        ),
        "revert": Command(
            "nokv.cli.namespace.history_revert", "restore an earlier generation of a file"
        ),
    },
    "import and export": {
        "import": Command(
            "nokv.cli.namespace.imports",
            "show the objects of a bucket as files, without copying them",
        ),
        "source": Command(
            "nokv.cli.namespace.imports", "list, add and remove the sources of imports"
        ),
        "export": Command(
            "nokv.cli.namespace.export", "write a directory to a bucket as plain objects"
        ),
    },
    "mounts and caches": {
        "mount": Command(
            "nokv.cli.mount.mount", "show the namespace as a filesystem of this machine"
        ),
        "umount": Command("nokv.cli.mount.mount", "unmount a directory after everything is stored"),
        "stats": Command("nokv.cli.mount.stats", "show the operations and throughput of a mount"),
        "warm": Command("nokv.cli.cache", "fetch files into the disk cache, or the shared one"),
        "cache": Command("nokv.cli.cache", "show or clear the disk cache, or serve a shared one"),
    },
    "search and agents": {
        "grep": Command("nokv.cli.agent.grep_resolve", "search the contents of files"),
        "find": Command(
            "nokv.cli.agent.find_aggregate", "find files or directories by fields in files"
        ),
        "aggregate": Command(
            "nokv.cli.agent.find_aggregate", "count files and measure fields, by groups"
        ),
        "catalog": Command("nokv.cli.agent.find_aggregate", "list the fields that files have"),
        "series": Command("nokv.cli.agent.find_aggregate", "show the values of one metric by step"),
        "index": Command(
            "nokv.cli.agent.index", "show and build the index for find, aggregate and catalog"
        ),
        "resolve": Command("nokv.cli.agent.grep_resolve", "show the lines that a citation names"),
        "cite": Command("nokv.cli.agent.cite", "keep a cited version of a file permanently"),
        "mcp": Command("nokv.cli.agent.mcp", "serve the namespace to agents over MCP"),
        "console": Command("nokv.cli.console", "review changes and compare runs in a browser"),
    },
    "running a cluster": {
        "up": Command("nokv.cli.admin.up_down", "start a cluster on this machine"),
        "down": Command("nokv.cli.admin.up_down", "stop the cluster on this machine"),
        "status": Command("nokv.cli.admin.status", "show the role, lag and health of each node"),
        "locks": Command("nokv.cli.admin.locks_evict", "show who holds or waits for locks"),
        "evict": Command("nokv.cli.admin.locks_evict", "end a client's sessions, and lock it out"),
        "init": Command("nokv.cli.admin.node", "initialise a node's data directory"),
        "serve": Command("nokv.cli.admin.node", "run a node in the foreground"),
        "start": Command(
            "nokv.cli.admin.node", "create, join or restore a cluster if needed, then serve"
        ),
        "config": Command(
            "nokv.cli.admin.node", "check a node's configuration, print an example or systemd units"
        ),
        "member": Command(
            "nokv.cli.admin.member", "list, add, promote and remove members of a cluster"
        ),
        "shard": Command("nokv.cli.admin.shard", "list, add and remove shards of the volume"),
        "volume": Command(
            "nokv.cli.admin.volume", "show or encrypt the volume, or adopt a restored one"
        ),
        "gateway": Command("nokv.cli.gateway", "serve the namespace over S3, or get keys for that"),
        "csi": Command("nokv_csi.commands", "run a process of the driver for Kubernetes"),
    },
    "access control": {
        "token": Command(
            "nokv.cli.admin.token", "create, list and revoke access tokens for agents and teams"
        ),
        "certs": Command("nokv.cli.admin.certs", "create and revoke TLS certificates"),
    },
    "backup and repair": {
        "backup": Command(
            "nokv.cli.admin.backup", "create, list, verify, delete and restore backups"
        ),
        "doctor": Command(
            "nokv.cli.admin.doctor", "check this machine, a configuration and a cluster"
        ),
        "gc": Command("nokv.cli.admin.gc", "show what garbage collection waits for, and run it"),
        "fsck": Command("nokv.cli.admin.fsck", "check the metadata and the objects of a volume"),
        "raft-log": Command(
            "nokv.cli.admin.raft_log", "show, verify or repair the log of a stopped node"
        ),
        "debug": Command("nokv.cli.admin.debug", "decode stored records without a running node"),
    },
    "about this program": {
        "help": Command("nokv.cli.help_version", "show all commands, or how to use one"),
        "version": Command("nokv.cli.help_version", "show the version"),
        "completion": Command(
            "nokv.cli.completion", "print a completion script for bash, zsh or fish"
        ),
    },
}
"""The commands under each heading of `nokv --help`."""

COMMANDS: Final = {name: one for group in GROUPS.values() for name, one in group.items()}

DESCRIPTION: Final = "NoKV is a shared filesystem for AI training jobs and agents."
COMMON: Final = (
    "up", "put", "ls", "mount", "workspace", "snapshot", "clone", "merge", "publish", "run",
)  # fmt: skip
"""The commands that `nokv` shows without arguments."""
EXAMPLE: Final = """\
  nokv up
  nokv workspace create /project
  nokv put notes.txt /project
  nokv snapshot create /project --name first
  nokv clone /project /experiment
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    refuse_optimised()
    if argv is None and sys.getfilesystemencoding() != "utf-8":
        # Otherwise Python converts names, and they would change on their way in and out.
        os.execv(sys.executable, [sys.executable, "-Xutf8", *sys.orig_argv[1:]])  # noqa: S606
    if argv is None:
        # Imports create many objects and no garbage, and the exit need not search them either.
        gc.set_threshold(50_000, 20, 100)
        atexit.register(gc.freeze)
    arguments = list(sys.argv[1:] if argv is None else argv)
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    if sys.stdout is None:
        # The next opened file would get the number of standard output, and receive what is printed.
        sys.stderr.write("nokv: standard output is closed\n")
        return EXIT_USAGE
    if isinstance(getattr(sys.stdout, "buffer", None), io.RawIOBase):
        # With PYTHONUNBUFFERED, Python silently drops the rest after a write that was cut short.
        sys.stdout = open(sys.stdout.fileno(), "w", 1, "utf-8", closefd=False)  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        # Write names that are not UTF-8 as their original bytes.
        reconfigure = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(encoding="utf-8", errors="surrogateescape")
    warnings.showwarning = _show_warning
    try:
        if "_ARGCOMPLETE" in os.environ:  # called by the shell's completion
            from nokv.cli.completion import complete

            line = os.environ.get("COMP_LINE", "")
            complete(parser_of(command_of(line.split()[1:])), line)
        with ended_by_signals():
            code = _run(arguments)
        sys.stdout.flush()
    except OSError as error:  # from standard output: `_perform` reports all others
        # Redirect standard output, because the interpreter flushes it again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(error, BrokenPipeError):
            return EXIT_BROKEN_PIPE
        sys.stderr.write(f"nokv: standard output: {str(error.strerror).lower()}\n")
        return EXIT_FAILED
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    return code


def _show_warning(message: Warning | str, *_: object, **__: object) -> None:
    """Print a warning of the client without the place in its source."""
    sys.stderr.write(f"nokv: warning: {message}\n")


def _run(arguments: list[str]) -> int:
    chosen = command_of(arguments)
    if arguments[-2:] == [chosen, "-h"]:
        arguments[-1] = "--help"  # `ls` and `du` use -h for readable sizes
    try:
        # After a command in first place, neither help nor errors list the other commands.
        parser = parser_of(
            chosen, is_alone=arguments[:1] == [chosen] and chosen not in ("", "help")
        )
        try:
            options = parser.parse_args(arguments)
        except SystemExit as done:
            return done.code if isinstance(done.code, int) else EXIT_USAGE
        if getattr(options, "run", None) is None:
            sys.stderr.write(_introduction())
            return EXIT_USAGE
        return _perform(options)
    except ImportError as error:
        text = missing_extra(error)
        if not text:
            raise
        sys.stderr.write(f"nokv: {text}\n")
        return EXIT_USAGE


def _introduction() -> str:
    """Return the common commands and an example."""
    commands = "".join(f"  {name:<11}{COMMANDS[name].summary}\n" for name in COMMON)
    return (
        f"{DESCRIPTION}\n\ncommon commands:\n{commands}\nexample:\n{EXAMPLE}\n"
        "`nokv --help` lists all commands, and `nokv COMMAND --help` explains one.\n"
    )


def _perform(options: argparse.Namespace) -> int:
    """Run a command and report its errors. Return the exit code."""
    from nokv.cli.error_output import complain
    from nokv.errors import NokvError, WrongCluster

    try:
        code: int = options.run(options)
    except NokvError as error:
        if isinstance(error, WrongCluster) and "cluster_id" in options:
            error.hint = "--cluster or NOKV_CLUSTER names another cluster than that of the mount"
        complain(error)
        if error.may_pass and "is_service" in options:  # systemd gives up after EXIT_USAGE
            return EXIT_FAILED
        return EXIT_USAGE if error.code in USAGE_CODES else EXIT_FAILED
    except BrokenPipeError, KeyboardInterrupt:
        raise
    except OSError as error:
        complain(error)
        return EXIT_FAILED
    return code


def command_of(arguments: Sequence[str]) -> str:
    """Return the command's name among the arguments, or an empty string."""
    skip = False
    for argument in arguments:
        if skip:
            skip = False
        elif argument in {"--cluster", "--timeout"}:
            skip = True
        elif not argument.startswith("-"):
            return argument if argument in COMMANDS else ""
    return ""


class Parser(argparse.ArgumentParser):
    """Reports unknown flags together with the usage of their command."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401 - as in the base class
        # `ls -h` and `du -h` replace the short form of --help.
        super().__init__(**{"allow_abbrev": False, "conflict_handler": "resolve", **options})
        self._words: list[str] = []
        self._is_mixing = False
        self.register("type", Path, lambda text: Path(filled(text)))

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:  # noqa: ANN401
        """Parse the arguments. Unlike the base class, report unknown ones here."""
        self._words = list(sys.argv[1:] if args is None else args)
        found, unknown = super().parse_known_args(self._words, namespace)
        if self._is_mixing:
            return found, unknown
        if unknown and "--" not in self._words:  # options between operands, as in `rm A -f B`
            self._is_mixing, words = True, self._words
            with suppress(TypeError):  # argparse cannot do that with actions or a command
                found, unknown = self.parse_known_intermixed_args(words, namespace)
            self._is_mixing, self._words = False, words
        if unknown:
            self.error(f"unknown argument: {' '.join(unknown)}")
        return found, unknown

    def error(self, message: str) -> NoReturn:
        """Report wrong usage and exit. For an unknown command, name the nearest one, not all."""
        choice = re.search(
            r"invalid choice: '(.*?)'(?:, maybe you meant '.*'\?)? \(choose from (.*)\)", message
        )
        joined = re.search(r"ignored explicit argument '(.+)'", message)
        if choice is not None:
            from difflib import get_close_matches

            near = get_close_matches(choice[1], re.findall(r"[\w-]+", choice[2]), 1)
            advice = f"did you mean {near[0]}? " if near else ""
            message = f"{message[: choice.start()]}unknown: {choice[1]!r} ({advice}see --help)"
        elif joined is not None and any(
            re.fullmatch(f"-[A-Za-z0-9]+{re.escape(joined[1])}", one) for one in self._words
        ):
            message = f"unknown option -{joined[1][0]}"
        super().error(message)

    def print_help(self, file: Any = None) -> None:  # noqa: ANN401 - as in the base class
        """Print the help, except for joined flags such as `-xh`, where -h means something else."""
        joined = [one for one in self._words if re.fullmatch("-[A-Za-z0-9]+h", one)]
        if joined and file is None and not {"-h", "--help"} & set(self._words):
            self.error(f"unknown argument: -h in {joined[0]}")
        super().print_help(file)


class _GroupedHelp(argparse.HelpFormatter):
    """Lists the commands under their headings. argparse itself can only show one flat list."""

    def add_argument(self, action: argparse.Action) -> None:
        if action.dest != "command":
            super().add_argument(action)
            return
        for heading, group in GROUPS.items():
            self.start_section(heading)
            for name, command in group.items():
                super().add_argument(argparse.Action([], name, help=command.summary))
            self.end_section()


def parser_of(*commands: str, is_alone: bool = False) -> Parser:
    """Return the parser of `nokv`, including the arguments of the given commands.

    Modules of other commands are not imported. `parser_of(*COMMANDS)` includes everything. With
    `is_alone` the parser does not know the other commands at all.
    """
    parser = Parser(
        prog="nokv",
        formatter_class=_GroupedHelp,
        description=DESCRIPTION,
        epilog="NOKV_CLUSTER=host:port,... names the cluster. Without it, commands use the cluster "
        "that `nokv up` started on this machine. If the cluster uses TLS, set NOKV_TLS_CA, "
        "NOKV_TLS_CERT and NOKV_TLS_KEY to the client's files (see `nokv certs client --help`). "
        "A client with a token in NOKV_TOKEN or NOKV_TOKEN_FILE needs only NOKV_TLS_CA.",
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="show the version and exit")
    add_cluster(parser, default=None)
    actions = parser.add_subparsers(title="commands", metavar="COMMAND", dest="command")
    for name, (module, summary) in COMMANDS.items():
        if is_alone and name not in commands:
            continue
        sub = add_action(actions, name, summary)
        if name in commands:
            getattr(importlib.import_module(module), f"add_{name.replace('-', '_')}")(sub)
    return parser


class _Version(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        """Print the version of the installed package."""
        print_version()
        parser.exit(0)


def print_version() -> None:
    """Print the version of the installed package."""
    from importlib.metadata import PackageNotFoundError, version

    try:
        print(f"nokv {version('nokv')}")
    except PackageNotFoundError:
        print("nokv (not installed)")


if __name__ == "__main__":
    sys.exit(main())
