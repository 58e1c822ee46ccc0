"""`nokv-campaign`: break a real cluster, and see what happened."""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import sys
import traceback
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Final

from nokv._guard import missing_extra

if TYPE_CHECKING:
    from nokv_campaign.runs import Run

FOLDER: Final = Path("nokv-campaigns")
TIME_MAX_S: Final = 1_000_000
EXIT_USAGE: Final = 2
EXIT_INTERRUPTED: Final = 130

EPILOG: Final = """\
exit codes: 0 all promises held, 1 violation, 2 usage or machine, 3 no client was answered,
4 the history could not be judged in time, or the run was interrupted; 130 interrupted by a signal
"""


def main(arguments: list[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    options = _parser().parse_args(arguments)
    try:
        return int(options.run(options))
    except KeyboardInterrupt:
        print("interrupted; the nodes are stopped", file=sys.stderr)
        return EXIT_INTERRUPTED
    except ImportError as error:
        text = missing_extra(error)
        if not text:
            raise
        print(f"nokv-campaign: {text}", file=sys.stderr)
        return EXIT_USAGE
    except OSError as error:  # also every NokvError
        print(f"nokv-campaign: {error}", file=sys.stderr)
        return EXIT_USAGE
    except Exception:  # noqa: BLE001  Python's own exit code would mean a violation
        traceback.print_exc()
        return EXIT_USAGE


def _interrupt(number: int, frame: FrameType | None) -> None:
    del number, frame
    raise KeyboardInterrupt


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="nokv-campaign",
        description="Break a real cluster, judge what its clients saw, and show it.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--dir", type=Path, default=FOLDER, help="folder of the runs (%(default)s)")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    run = commands.add_parser("run", help="start a cluster, harm it, and judge what clients saw")
    run.set_defaults(run=_run)
    run.add_argument(
        "--workload", default="registers", help="what clients do; all: a run of each (%(default)s)"
    )
    run.add_argument("--nemesis", default="", help="kinds of faults, separated by commas, or all")
    run.add_argument("--time", type=float, default=60.0, help="seconds of faults (%(default)g)")
    run.add_argument("--seed", type=int, help="chooses faults and operations")
    run.add_argument("--nodes", type=int, choices=(3, 5), default=3)
    run.add_argument(
        "--shards",
        type=int,
        choices=(1, 2),
        help="with 2, all that clients use lies on the second one (default: the seed chooses)",
    )
    run.add_argument(
        "--hosts",
        choices=("containers", "processes"),
        default="containers",
        help="what nodes and clients run in (%(default)s)",
    )
    run.add_argument(
        "--image", default="", help="run this image, not the NoKV that is installed here"
    )
    run.add_argument("--tls", action="store_true", help="let processes use TLS, as containers do")
    listing = commands.add_parser("list", help="list the runs, and what a run can do")
    listing.set_defaults(run=_list)
    matrix = commands.add_parser("matrix", help="print runs that cover everything, as JSON for CI")
    matrix.set_defaults(run=_matrix)
    for name, function, text in (
        ("show", _show, "print the verdict of a run"),
        ("judge", _judge, "check the history of a run again"),
    ):
        command = commands.add_parser(name, help=text)
        command.set_defaults(run=function)
        command.add_argument("name", metavar="RUN", nargs="?", help="default: the newest")
    return parser


def _matrix(_: argparse.Namespace) -> int:
    from nokv_campaign.nemeses import matrix

    print(json.dumps(matrix()))
    return 0


def _run(given: argparse.Namespace) -> int:
    from nokv_campaign.workloads import WORKLOADS

    names = WORKLOADS if given.workload == "all" else [given.workload]
    codes = [_run_one(argparse.Namespace(**vars(given) | {"workload": name})) for name in names]
    return min(filter(None, codes), default=0)  # A violation has the lowest code.


def _run_one(given: argparse.Namespace) -> int:
    from nokv.errors import ConfigError
    from nokv_campaign import runs
    from nokv_campaign.campaign import run_campaign
    from nokv_campaign.nemeses import NEMESES, applying, plan_all
    from nokv_campaign.workloads import WORKLOADS

    nemesis = tuple(given.nemesis.replace(",", " ").split())
    if nemesis == ("all",):
        nemesis = tuple(applying(given.workload)) if given.workload in WORKLOADS else ()
    unknown = [name for name in nemesis if name not in NEMESES]
    if unknown or given.workload not in WORKLOADS or not 0 < given.time < TIME_MAX_S:
        _complain(given, unknown, sorted(WORKLOADS), sorted(NEMESES))
        return EXIT_USAGE
    if not set(nemesis) <= set(applying(given.workload)):
        on_mounts = ", ".join(name for name, kind in WORKLOADS.items() if kind.mounts)
        text = f"{given.workload} uses no mounts; faults of mounts need one of: {on_mounts}"
        print(f"nokv-campaign: {text}", file=sys.stderr)
        return EXIT_USAGE
    signal.signal(signal.SIGTERM, _interrupt)
    for name in [name for name in os.environ if name.startswith("NOKV_")]:
        del os.environ[name]  # They are meant for another cluster.
    seed = random.randrange(1 << 32) if given.seed is None else given.seed
    # The metadata cache has no effect on further shards.
    shards = (1,) if "--cache-metadata" in WORKLOADS[given.workload].mount_options else (1, 2)
    shards = (2,) if WORKLOADS[given.workload].loses_nodes else shards
    # Refuse a time that is too short for the faults before anything starts.
    plan_all(nemesis, given.nodes, given.time, random.Random(seed))
    if given.hosts == "containers":
        from nokv_campaign import containers

        containers.connect().close()
    elif given.image:
        raise ConfigError("--image needs containers", hint="leave out --hosts processes")
    options = runs.Options(
        given.workload,
        nemesis,
        given.time,
        seed,
        given.nodes,
        given.hosts,
        given.image,
        given.shards or random.Random(seed).choice(shards),
        given.tls,
    )
    run = runs.create(given.dir, options)
    print(f"{run.name}\nagain: {options.command}", flush=True)
    try:
        run_campaign(run)
    except ConfigError:
        if not run.history.exists():  # It did not begin.
            shutil.rmtree(run.path)
        raise
    return _report(run)


def _complain(
    given: argparse.Namespace, unknown: list[str], workloads: list[str], nemeses: list[str]
) -> None:
    text = f"--time must be between 0 and {TIME_MAX_S:,} seconds, got {given.time:g}"
    if given.workload not in workloads:
        text = f"no workload {given.workload!r}; choose from {', '.join(workloads)}"
    if unknown:
        text = f"no nemesis {', '.join(unknown)}; choose from {', '.join(nemeses)}"
    print(f"nokv-campaign: {text}", file=sys.stderr)


def _list(given: argparse.Namespace) -> int:
    from nokv.errors import ConfigError
    from nokv_campaign import runs
    from nokv_campaign.nemeses import NEMESES
    from nokv_campaign.workloads import WORKLOADS

    for run in runs.all_runs(given.dir):
        try:
            verdict = run.verdict
            outcome = verdict.outcome.value if verdict else "interrupted"
        except ConfigError as error:
            outcome = error.message
        print(f"{run.name}  {outcome}")
    for title, table in (("workloads", WORKLOADS), ("nemeses", NEMESES)):
        print(f"\n{title}:")
        for name, kind in table.items():
            print(f"  {name:14}{(kind.__doc__ or '').splitlines()[0]}")
    return 0


def _show(given: argparse.Namespace) -> int:
    run = _find(given)
    return EXIT_USAGE if run is None else _report(run)


def _judge(given: argparse.Namespace) -> int:
    from nokv_campaign.campaign import judge

    run = _find(given)
    if run is None:
        return EXIT_USAGE
    judge(run)
    return _report(run)


def _find(given: argparse.Namespace) -> Run | None:
    from nokv_campaign import runs

    name = given.name and Path(given.name).name
    found = [one for one in runs.all_runs(given.dir) if name in {None, one.name}]
    if found:
        return found[-1]
    what = f"no run {given.name}" if given.name else "no run"
    print(f"nokv-campaign: there is {what} in {given.dir}", file=sys.stderr)
    return None


def _report(run: Run) -> int:
    from nokv_campaign.judging import table
    from nokv_campaign.runs import EXIT

    verdict = run.verdict
    if verdict is None:
        print(f"{run.name} was interrupted; judge what it recorded: nokv-campaign judge {run.name}")
        return EXIT_USAGE
    print(f"{verdict.outcome.value}: {run.path / 'index.html'}")
    missing = set(run.options.nemesis) - {fault.name for fault in run.faults}
    if missing:
        print(f"these did not act: {', '.join(sorted(missing))}")
    for finding in verdict.all_findings:
        print(f"\n{finding.text}")
        if finding.operations:
            print(table(finding.operations, finding.context))
    return EXIT[verdict.outcome]


if __name__ == "__main__":
    sys.exit(main())
