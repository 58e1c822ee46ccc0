"""`python -m bench`: the tables of docs/performance.md, and JSON in bench/results.

    python -m bench                            all groups except checkpoints, dlio, fleet, scale
    python -m bench distance                   a new mount on a distant bucket, beside JuiceFS
    python -m bench distance --work in-order --place plain --repeats 1
    python -m bench commands programs          beside etcd, a local filesystem and JuiceFS
    python -m bench commands --against DIR     also beside another checkout of this project
    python -m bench commands programs --charts docs/images
    python -m bench programs --work create --work tar --work git-clone
    python -m bench commands programs --round-trip-ms 1    with a delay on every link; needs root
    python -m bench shared-cache               the GETs that remain with three shared caches
    python -m bench s3-clients                 obstore and aioboto3 at a distance
    python -m bench gateway                    the S3 gateway, beside versitygw on JuiceFS
    python -m bench damage --against DIR       what the running digest and the scans cost
    python -m bench backup-creates backup-restore
    python -m bench warm                       reading again, with a disk cache and from a snapshot
    python -m bench defaults crowd --against DIR    what the caches of mounts can slow down
    python -m bench mappings --against DIR     LMDB, SQLite, and mounts that fill one mapped file
    python -m bench mappings --mounts 1 --mounts 64 --repeats 1
    python -m bench ceiling --work samples     the most that one mount delivers, beside JuiceFS
    python -m bench write-back                 many small changes, beside JuiceFS --writeback
    python -m bench write-back --work tar --place write-back --repeats 1
    python -m bench checkpoints                beside s3torchconnector; it installs torch
    python -m bench scale --work fsck          time and memory with millions of files
    python -m bench fleet --against DIR        thousands of clients, and a million samples
    python -m bench dlio                       the real dlio-benchmark, which installs 3 GB
    python -m bench agent --model NAME --model-url URL --repeats 10    with a language model
    python -m bench workloads                  eight workloads, such as mdtest-easy
    python -m bench mdtest-easy --repeats 1 --seconds 0.2

Nodes, client and peers share this machine. The systems of a table run in turns, and it shows
medians. A ratio is the median of the turns' ratios. The environment variable JUICEFS names the
program of JuiceFS; without it, its column is left out. The first run with etcd compiles it.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import uvloop

from bench import console, features, goals
from bench.cluster import commands, continuous, damage, fair_share, nodes, standard_workloads
from bench.data import exports, gateway, imports, s3_clients, tokens
from bench.fleet import data as fleet_data
from bench.fleet import nodes as fleet_nodes
from bench.fleet import shared_cache
from bench.harness import network
from bench.harness.builds import NOKV, ROOT, Build
from bench.harness.comparison import Line
from bench.harness.report import machine
from bench.harness.run import Bench
from bench.mounts import (
    cached_reads,
    ceiling,
    defaults,
    delegations,
    distance,
    dlio,
    mappings,
    mount,
    programs,
    write_back,
)
from bench.peers.etcd import Etcd
from bench.scale import group as scale
from bench.scale.commands import DROP_CACHES
from bench.training import checkpoints
from bench.versions import history
from nokv.testing.programs import program


class Group(NamedTuple):
    """A table, and its defaults of `--seconds` and `--repeats`."""

    run: Callable[[Bench], Awaitable[list[Line] | None]]
    seconds: float = 3.0
    repeats: int = 3


GROUPS: Final = {
    "shared-cache": Group(shared_cache.run, 1.0, 1),
    "distance": Group(distance.run, 1.0, 5),
    "commands": Group(commands.run, 0.4, 7),
    "programs": Group(programs.run, 1.0),
    "warm": Group(cached_reads.run, 1.0),
    "defaults": Group(defaults.run, 1.0),
    "crowd": Group(defaults.crowd, 1.0, 2),
    "mappings": Group(mappings.run, 1.0, 5),
    "ceiling": Group(ceiling.run, 1.0, 5),
    "write-back": Group(write_back.run, 1.0),
    **{
        name: Group(partial(standard_workloads.metadata, name), 0.6)
        for name in standard_workloads.METADATA
    },
    **{
        name: Group(partial(standard_workloads.bodies, name), 1.0)
        for name in standard_workloads.BODIES
    },
    "delegations": Group(delegations.run),
    "dlio": Group(dlio.run, 1.0, 1),
    "checkpoints": Group(checkpoints.run, 1.0, 5),
    "trees": Group(features.published_trees),
    "fsspec": Group(features.through_fsspec),
    "agent": Group(features.asked),
    "agent-grep": Group(features.agent_grep),
    "index": Group(features.questions),
    "mount": Group(mount.run),
    "size": Group(nodes.size),
    "failover": Group(nodes.failover),
    "idle": Group(nodes.idle),
    "replication": Group(features.ordering),
    "views": Group(features.views),
    "runs": Group(features.runs),
    "checkouts": Group(features.checkout_starts, repeats=7),
    "worktrees": Group(features.beside_worktrees, repeats=5),
    "merges": Group(features.merged, repeats=7),
    "coding-agents": Group(features.coding, repeats=7),
    "diff": Group(features.diffs),
    "watch": Group(features.watches),
    "gc": Group(features.collector),
    "history": Group(history.run, 1.0, 5),
    "damage": Group(damage.run, 1.0, 7),
    "backup-creates": Group(continuous.creates, 4.0, 5),
    "backup-restore": Group(continuous.restores, 1.0),
    "shards": Group(features.sharded),
    "tokens": Group(tokens.run, 1.0, 5),
    "gateway": Group(gateway.run, 1.0),
    "shares": Group(fair_share.run, 1.0),
    "s3-clients": Group(s3_clients.run, 1.0, 5),
    "imports": Group(imports.run, 1.0),
    "scale": Group(scale.run, 1.0, 1),
    "fleet-nodes": Group(fleet_nodes.run, 1.0, 1),
    "fleet-idle": Group(fleet_nodes.idle, 1.0),
    "fleet-data": Group(fleet_data.run, 1.0, 1),
    "console": Group(console.run, 1.0),
    "exports": Group(exports.run, 1.0),
}
_STANDARD: Final = [*standard_workloads.METADATA, *standard_workloads.BODIES]
ALIASES: Final = {
    "workloads": _STANDARD,
    "original": _STANDARD,
    "creates": ["mdtest-easy", "mdtest-hard"],
    "fleet": ["fleet-nodes", "fleet-idle", "fleet-data"],
    "serial": ["commands"],
    "stat": ["artifact-index-lookup", "metadata-concurrent-read"],
    "bodies": ["checkpoint-publish", "training-read"],
}


def _checkout(text: str) -> Build:
    root = Path(text).resolve()
    if not (root / "nokv" / "nokv" / "__init__.py").exists():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of NoKV")
    return Build(f"{root.name}/", root)


def _check(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    for name in ("seconds", "repeats", "round_trip_ms"):
        if (value := getattr(given, name)) is not None and not 0 < value < math.inf:
            parser.error(f"--{name.replace('_', '-')} must be a positive number, got {value}")
    if given.mounts and min(given.mounts) < 1:
        parser.error(f"--mounts must be a positive number, got {min(given.mounts)}")
    if not given.directory.is_dir():
        parser.error(f"--directory {given.directory} is not a directory")
    if given.charts and given.charts.exists() and not given.charts.is_dir():
        parser.error(f"--charts {given.charts} is not a directory")
    if given.cold and not os.access(DROP_CACHES, os.W_OK):
        parser.error(f"--cold cannot write {DROP_CACHES}: run it as root")
    if (juicefs := os.environ.get("JUICEFS")) and not shutil.which(juicefs):
        parser.error(f"JUICEFS={juicefs} is not a program")
    if given.round_trip_ms:
        if not given.groups or set(given.groups) - {"commands", "programs"}:
            parser.error("--round-trip-ms is only for the groups commands and programs")
        if os.geteuid() or not all(map(shutil.which, ("ip", "cc"))):
            parser.error("--round-trip-ms needs root, and the programs ip and cc")


def _check_model(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    if given.model or given.model_url:
        if given.groups != ["agent"]:
            parser.error("--model is only for the group agent")
        if not (given.model and (given.model_url or "").startswith(("http://", "https://"))):
            parser.error("give both --model NAME and --model-url, such as http://localhost:8080/v1")


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Return the options, with the names of `GROUPS` that they select in `groups`."""
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, names = parser.add_argument, [*GROUPS, *ALIASES]
    add("groups", nargs="*", metavar="GROUP", help=", ".join(names))
    add("--seconds", type=float, help="for each row and turn; it also scales fixed sizes")
    add("--repeats", type=int, help="turns that count")
    add("--directory", type=Path, default=Path("/var/tmp"), help="for the data")
    of_mount = [work.name for work in mount.WORK]
    lines = {
        "distance": [*distance.LOADS],
        "ceiling": [*ceiling.LOADS],
        "scale": [*scale.ROWS],
        "programs": [*programs.BY_NAME],
        "write-back": [one.name for one in write_back.STEPS],
    }
    works = list(dict.fromkeys(itertools.chain(of_mount, *lines.values())))
    add("--work", action="append", choices=works, help="only this line of a group on mounts")
    add(
        "--place",
        action="append",
        choices=[*write_back.PLACES, *ceiling.PLACES, "juicefs-etcd"],
        help="only this column of such a group",
    )
    add(
        "--against",
        type=_checkout,
        metavar="CHECKOUT",
        help="a column in distance, ceiling, commands, programs, defaults, crowd, mappings,"
        " damage, dlio and fleet",
    )
    add("--mounts", type=int, action="append", metavar="N", help="of mappings; default: 1 and 8")
    add("--charts", type=Path, metavar="DIRECTORY", help="for SVG of the main tables")
    add("--round-trip-ms", type=float, metavar="MS", help="add this to every link of all systems")
    add("--cold", action="store_true", help="drop the page cache before each command of scale")
    add("--model", metavar="NAME", help="a language model for the group agent")
    add("--model-url", metavar="URL", help="its OpenAI-compatible API; the key is OPENAI_API_KEY")
    given = parser.parse_intermixed_args(arguments)
    if unknown := [name for name in given.groups if name not in names]:
        parser.error(f"there is no group {unknown[0]}; choose from {', '.join(names)}")
    _check(parser, given)
    _check_model(parser, given)
    asked = given.groups or [
        name for name in GROUPS if name not in {"checkpoints", "dlio", "scale", *ALIASES["fleet"]}
    ]
    groups = [one for name in asked for one in ALIASES.get(name, [name])]
    if "mount" in groups and set(given.work or ()) - set(of_mount):
        groups.append("programs")
    for group, known in lines.items():
        if "mount" not in groups and group in groups and set(given.work or ()) - set(known):
            parser.error(f"--work of {group} is one of {', '.join(known)}")
    given.groups = list(dict.fromkeys(groups))
    return given


async def run(given: argparse.Namespace) -> None:
    """Run the groups in order, then print the goals."""
    builds = [Build(NOKV, ROOT), *filter(None, [given.against])]
    directory, measured = given.directory.absolute(), {}
    for name in given.groups:
        group = GROUPS[name]
        seconds, repeats = given.seconds or group.seconds, given.repeats or group.repeats
        facts = machine(directory)
        if given.round_trip_ms:
            facts["round_trip_ms"] = network.round_trip_ms()
        works, places = given.work or (), given.place or ()
        bench = Bench(
            directory,
            seconds,
            repeats,
            facts,
            builds,
            works,
            places,
            given.charts,
            given.cold,
            given.model and (given.model, given.model_url),
            given.mounts or (),
        )
        if lines := await group.run(bench):
            measured[name] = lines
    goals.show(measured, builds, given.round_trip_ms or 0)


def main() -> None:
    """Run the command line."""
    given = parse()
    with ExitStack() as stack:
        if given.round_trip_ms:
            Etcd.missing()  # compiles it while the registries are reachable
            if "programs" in given.groups:
                program("minio")
                program("redis")
            stack.enter_context(network.delayed(given.round_trip_ms))
        uvloop.run(run(given))


if __name__ == "__main__":
    main()
