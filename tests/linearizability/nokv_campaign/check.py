"""`nokv-check`: is a recorded history of a register, of keys or of a set linearizable?"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Final

from nokv_campaign import histories
from nokv_campaign.judging import judge, show, table
from nokv_model.linearizability.checkers import Verdict

EXIT: Final = {Verdict.LINEARIZABLE: 0, Verdict.NOT_LINEARIZABLE: 1, Verdict.UNKNOWN: 4}
EXIT_USAGE: Final = 2

EPILOG: Final = """\
HISTORY holds JSON lines, Jepsen's EDN, or the text log of a Jepsen test. Each record has the
fields process, type (invoke, ok, fail or info), f and value. f is read, write or cas; with kv also
get, put or append; with set read or add. Records of kv have a field key, or the value [key, value].

exit codes: 0 linearizable, 1 not linearizable, 2 not a history, 4 unknown after 10 minutes or 2 GiB
"""


def main(arguments: list[str] | None = None) -> int:
    """Judge one file and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="nokv-check",
        description="Check whether a history is linearizable. If not, print what shows it.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("history", type=Path, metavar="HISTORY")
    parser.add_argument("--object", choices=histories.OBJECTS, required=True)
    options = parser.parse_args(arguments)
    try:
        history = histories.read(options.history, options.object)
        if not history.parts:
            message = "found no operations, neither as JSON or EDN nor as a log of Jepsen"
            raise histories.HistoryError(message)
    except (OSError, histories.HistoryError) as error:
        print(f"nokv-check: {options.history}: {error}", file=sys.stderr)
        return EXIT_USAGE
    found = judge(history)
    print(f"{found.verdict.value}: {found.operations} operations, {found.unknown} without answer")
    if found.verdict == Verdict.NOT_LINEARIZABLE:
        where = "" if found.key is None else f" on {show(found.key)}"
        print(f"\nNo order explains the operations{where} that are marked with *:\n")
        print(table(found.needed, found.written))
    return EXIT[found.verdict]


if __name__ == "__main__":
    sys.exit(main())
