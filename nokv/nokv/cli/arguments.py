"""Options and argument types that several commands share."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Any, Final

from nokv.types import units

TIMEOUT_S: Final = 30.0
_CENTURY_S: Final = 100 * 365 * 86_400


def add_action(
    actions: argparse._SubParsersAction[Any], name: str, summary: str, *aliases: str
) -> argparse.ArgumentParser:
    """Add a command, or an action such as `member list`. Its help begins with `summary`."""
    parser: argparse.ArgumentParser = actions.add_parser(
        name, aliases=aliases, help=summary, description=f"{summary[0].upper()}{summary[1:]}."
    )
    return parser


def set_examples(parser: argparse.ArgumentParser, usage: str, *examples: tuple[str, str]) -> None:
    """Begin a long help with a short usage line and examples: their arguments and purposes."""
    width = max(len(words) for words, _ in examples)
    lines = [f"  %(prog)s {words:{width}}  # {purpose}" for words, purpose in examples]
    parser.usage = "\n".join([f"%(prog)s {usage}\n\nexamples:", *lines])


def add_cluster(
    parser: argparse._ActionsContainer, default: str | None = argparse.SUPPRESS
) -> None:
    """Add the options that select a cluster. They may stand before or after the command's name."""
    parser.add_argument(
        "--cluster",
        type=_addresses,
        metavar="ADDRESSES",
        default=default,
        help="addresses of nodes, as host:port,host:port (default: NOKV_CLUSTER)",
    )
    parser.add_argument(
        "--timeout",
        type=_seconds,
        metavar="SECONDS",
        default=TIMEOUT_S if default is None else argparse.SUPPRESS,
        help=f"how long to wait for each answer of the cluster (default: {TIMEOUT_S:g})",
    )


def add_cache_options(parser: argparse._ActionsContainer) -> None:
    """Add the options of the disk cache; `connect_to` uses them."""
    parser.add_argument(
        "--cache-dir",
        metavar="DIR",
        help="a local directory that keeps the contents of files, shared with other processes"
        "; empty: no cache (default: NOKV_CACHE_DIR, or ~/.cache/nokv if volume and disk allow it)",
    )
    parser.add_argument(
        "--cache-size",
        type=size_bytes,
        metavar="SIZE",
        help="limit of that cache (default: NOKV_CACHE_SIZE, or the last one given for it, at first"
        " 10GiB)",
    )


def add_flag(parser: argparse._ActionsContainer, flags: str, text: str) -> None:
    """Add an option without a value. `flags` are its spellings, such as `-p --parents`."""
    parser.add_argument(*flags.split(), action="store_true", help=text)


def set_command(parser: argparse.ArgumentParser, run: Callable[[argparse.Namespace], int]) -> None:
    """End the arguments of a command that needs a cluster, and name the function that runs it."""
    add_cluster(parser)
    parser.set_defaults(run=run)


def filled(text: str) -> str:
    """Argument type: a path. Refuse an empty one, as from an unset variable.

    It would mean the working directory or the root.
    """
    if not text:
        raise argparse.ArgumentTypeError("the path is empty")
    return text


def _addresses(text: str) -> str:
    """Argument type: refuse empty addresses, which would select the default cluster."""
    if not text:
        raise argparse.ArgumentTypeError("the addresses are empty")
    return text


def _seconds(text: str) -> float:
    number = _number_of_seconds(text)
    if number is None or not 0 < number < inf:
        raise argparse.ArgumentTypeError(f"{text} is not a number of seconds above 0")
    return number


def _number_of_seconds(text: str) -> float | None:
    """Return the seconds of a number or a duration; None for other text."""
    if (length_ns := units.duration_ns(text)) is not None:
        return length_ns / 1e9
    try:
        return float(text.removesuffix("s"))
    except ValueError:
        return None


class SnapshotName(argparse.Action):
    """Refuses an empty name, as from an unset variable, which would select the default."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        """Store the name."""
        if not values:
            parser.error(f"{option_string} needs the name of a snapshot, got an empty text")
        setattr(namespace, self.dest, values)


def add_at(parser: argparse.ArgumentParser, *, times: bool = True) -> None:
    """Add the option that selects a snapshot to read; see `with_reader`."""
    parser.add_argument(
        "--at",
        action=SnapshotName,
        default="",
        metavar="SNAPSHOT",
        help=f"read this snapshot{', or a time such as @14:05 or @20m' * times}, under the same"
        " paths (default: the present state)",
    )


def duration_ns(text: str) -> int:
    """Argument type: a duration such as `30d`, `12h`, `5m` or `10s`. Return ns."""
    length_ns = units.duration_ns(text)
    if length_ns is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration: write 30d, 12h, 5m or 10s")
    if length_ns > _CENTURY_S * 1_000_000_000:
        raise argparse.ArgumentTypeError(f"{text!r} is longer than a hundred years")
    return length_ns


def size_bytes(text: str) -> int:
    """Argument type: a size such as `10GiB`, `500M` (also binary) or `4096`. Return bytes."""
    n_bytes = units.size_bytes(text)
    if n_bytes is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size: write 10GiB, 500MiB or 4096")
    return n_bytes


def seconds(text: str) -> float:
    """Argument type: a number of seconds, at least 0, or a duration such as `5m`."""
    number = _number_of_seconds(text)
    if number is None or not 0 <= number <= _CENTURY_S:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds")
    return number


def count(text: str) -> int:
    """Argument type: an integer, at least 0."""
    number = int(text)
    if number < 0:
        raise ValueError(text)
    return number


def add_tls(parser: argparse.ArgumentParser, when: str = "") -> None:
    """Add the name and the certificate of an HTTP server. `when` begins their help texts."""
    parser.add_argument(
        "--name",
        metavar="HOST",
        help=f"{when}the host in the URL that clients use (default: that of --listen)",
    )
    parser.add_argument(
        "--tls-cert", type=Path, metavar="FILE", help=f"{when}the server's certificate"
    )
    parser.add_argument("--tls-key", type=Path, metavar="FILE", help="the key of the certificate")
