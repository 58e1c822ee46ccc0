"""`nokv-campaign`: break a real cluster or use a running one, and see what happened."""

from __future__ import annotations

import argparse
import json
import os
import random
import re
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

OF_BUCKET: Final = ("NOKV_BUCKET_KEYS", "NOKV_S3_CLIENT")
"""The variables of NoKV that a run on a user's bucket keeps."""
FILES: Final = (
    "NOKV_BUCKET_KEYS",
    "NOKV_SHARED_CACHE_CA",
    "NOKV_TLS_CA",
    "NOKV_TLS_CERT",
    "NOKV_TLS_KEY",
    "NOKV_TOKEN_FILE",
    "AWS_CA_BUNDLE",
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
)
"""These variables may be relative paths, but nodes and mounts have other working directories."""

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
        print("interrupted; the run's processes are stopped", file=sys.stderr)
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
    run.add_argument("--nodes", type=int, choices=(3, 5), help="how many nodes it starts (3)")
    run.add_argument(
        "--shards",
        type=int,
        choices=(1, 2),
        help="with 2, all that clients use lies on the second one (default: the seed chooses)",
    )
    run.add_argument(
        "--hosts",
        choices=("containers", "processes"),
        help="what nodes and clients run in (containers)",
    )
    run.add_argument(
        "--image", default="", help="run this image, not the NoKV that is installed here"
    )
    run.add_argument("--tls", action="store_true", help="let processes use TLS, as containers do")
    yours = run.add_argument_group("test your own bucket or cluster")
    for option, value, text in (
        ("--store", "s3://BUCKET/PREFIX", "use a new prefix below this one, and remove it again"),
        ("--endpoint", "URL", "the server of that bucket (default: that of your AWS settings)"),
        ("--region", "REGION", "the region of that bucket"),
        ("--kms-key", "KEY", "the KMS key with which S3 encrypts the objects"),
        ("--cluster", "ADDRESSES", "use a new workspace of this running cluster, without faults"),
    ):
        yours.add_argument(option, metavar=value, type=_text, help=text)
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


def _text(given: str) -> str:
    """Refuse an empty value, with which a run would silently test its own store or cluster."""
    if not given.strip():
        raise argparse.ArgumentTypeError("it must not be empty")
    return given.strip()


def _matrix(_: argparse.Namespace) -> int:
    from nokv_campaign.nemeses import matrix

    print(json.dumps(matrix()))
    return 0


def _run(given: argparse.Namespace) -> int:
    from nokv.errors import ConfigError
    from nokv_campaign.workloads import WORKLOADS

    _check_places(given)
    offered = [name for name, one in WORKLOADS.items() if not (given.cluster and one.needs_cluster)]
    if given.workload in WORKLOADS and given.workload not in offered:
        message = f"{given.workload} needs the nodes, the admin secret or the whole bucket"
        raise ConfigError(message, hint=f"with --cluster, choose from {', '.join(offered)}")
    names = offered if given.workload == "all" else [given.workload]
    codes = [_run_one(argparse.Namespace(**vars(given) | {"workload": name})) for name in names]
    return min(filter(None, codes), default=0)  # A violation has the lowest code.


def _check_places(given: argparse.Namespace) -> None:
    """Refuse options that do not fit `--store` or `--cluster`, and set the defaults."""
    from nokv.cli.admin.up_down import parse_store
    from nokv.errors import ConfigError

    def first_of(*names: str) -> str:
        return next((f"--{name.replace('_', '-')}" for name in names if getattr(given, name)), "")

    if given.cluster:
        wrong = first_of("nemesis", "nodes", "shards", "image", "tls", "store")
        if wrong or given.hosts == "containers":
            message = f"{wrong or '--hosts containers'} does not work with --cluster"
            raise ConfigError(message, hint="that run starts no node, and injects no fault")
    if not given.store and (wrong := first_of("endpoint", "region", "kms_key")):
        raise ConfigError(f"{wrong} needs --store", hint="name the bucket: s3://BUCKET/PREFIX")
    if given.store:
        if given.hosts != "processes":
            message = "containers cannot reach the bucket of --store"
            raise ConfigError(message, hint="add --hosts processes")
        if not re.match(r"\w+://[^/]", given.store):
            message = f"--store must name a bucket, got {given.store!r}"
            raise ConfigError(message, hint="write s3://BUCKET/PREFIX")
        given.endpoint = parse_store(given.store, given.endpoint or "", given.region or "").endpoint
    given.hosts = given.hosts or ("processes" if given.cluster else "containers")
    given.nodes = given.nodes or 3


def _prepare_process(given: argparse.Namespace) -> None:
    """Let signals interrupt the run, and drop the variables that are meant for another cluster."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, _interrupt)
    if given.cluster:
        unwanted = [name for name in os.environ if name.startswith("NOKV_CACHE_")]
    else:
        kept = OF_BUCKET if given.store else ()
        unwanted = [name for name in os.environ if name.startswith("NOKV_") and name not in kept]
    for name in unwanted:
        del os.environ[name]
    for name in filter(os.environ.get, FILES):
        os.environ[name] = str(Path(os.environ[name]).expanduser().absolute())


def _run_one(given: argparse.Namespace) -> int:
    from nokv.errors import ConfigError, NokvError
    from nokv_campaign import runs
    from nokv_campaign.campaign import run_campaign
    from nokv_campaign.nemeses import NEMESES, applying, plan_all
    from nokv_campaign.workloads import WORKLOADS

    nemesis = tuple(given.nemesis.replace(",", " ").split())
    impossible = [name for name, one in NEMESES.items() if given.store and one.group == "store"]
    if nemesis == ("all",):
        every = applying(given.workload) if given.workload in WORKLOADS else ()
        nemesis = tuple(name for name in every if name not in impossible)
    if refused := [name for name in nemesis if name in impossible]:
        message = f"{refused[0]} cannot harm the bucket of --store"
        raise ConfigError(message, hint=f"leave out {', '.join(refused)}")
    unknown = [name for name in nemesis if name not in NEMESES]
    if unknown or given.workload not in WORKLOADS or not 0 < given.time < TIME_MAX_S:
        _complain(given, unknown, sorted(WORKLOADS), sorted(NEMESES))
        return EXIT_USAGE
    if not set(nemesis) <= set(applying(given.workload)):
        on_mounts = ", ".join(name for name, kind in WORKLOADS.items() if kind.mounts)
        text = f"{given.workload} uses no mounts; faults of mounts need one of: {on_mounts}"
        print(f"nokv-campaign: {text}", file=sys.stderr)
        return EXIT_USAGE
    _prepare_process(given)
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
        store=given.store or "",
        endpoint=given.endpoint or "",
        region=given.region or "",
        kms_key=given.kms_key or "",
        cluster=given.cluster or "",
    )
    run = runs.create(given.dir, options)
    print(f"{run.name}\nagain: {options.command}", flush=True)
    try:
        run_campaign(run)
    except NokvError as error:
        has_logs = not isinstance(error, ConfigError) and (run.path / "logs").exists()
        if not (run.history.exists() or has_logs or run.created):  # It did not begin.
            shutil.rmtree(run.path)
        raise
    return _report(run) or (EXIT_USAGE if run.created else 0)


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
    from nokv_campaign.record import ERRORS, longest_silence_s
    from nokv_campaign.runs import EXIT
    from nokv_campaign.workloads import WORKLOADS

    verdict = run.verdict
    if verdict is None:
        print(f"{run.name} was interrupted; judge what it recorded: nokv-campaign judge {run.name}")
        return EXIT_USAGE
    print(f"{verdict.outcome.value}: {run.path / 'index.html'}")
    missing = set(run.options.nemesis) - {fault.name for fault in run.faults}
    if missing:
        print(f"these did not act: {', '.join(sorted(missing))}")
    if run.options.cluster:
        expected = WORKLOADS[run.options.workload].expected
        if errors := sum(one.kind not in expected for one in run.errors):
            print(f"failed calls: {errors:,}; see {run.path / ERRORS}")
            print(f"longest time without an answer: {longest_silence_s(run.history):.1f} s")
    for finding in verdict.all_findings:
        print(f"\n{finding.text}")
        if finding.operations:
            print(table(finding.operations, finding.context))
    return EXIT[verdict.outcome]


if __name__ == "__main__":
    sys.exit(main())
