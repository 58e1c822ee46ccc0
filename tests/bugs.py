"""`python -m tests.bugs`: try every planted bug, and print the cheapest test that finds it.

A planted bug replaces a function of the product while a test runs. The test has the marker
`planted`, and fails if nothing notices the bug. The tests of the stock Raft library run here too.
"""

from __future__ import annotations

import contextlib
import io
import sys
import time

import pytest

Bug = tuple[str, str]
"""Its layer and its name."""


def listed_bugs() -> set[Bug]:
    """Return the bugs of all lists. Some tests plant others.

    Call it after pytest, which warns if `nokv` was imported before it could rewrite assertions.
    """
    from tests.linearizability.test_workloads import BUGS as CAMPAIGN
    from tests.machine.bugs import BUGS as STATE
    from tests.schedules.bugs import BUGS as MOUNT
    from tests.simulation.bugs import BUGS as REPLICATION
    from tests.simulation.whole.bugs import NAMES as CLUSTER
    from tests.tokens.bugs import BUGS as TOKENS

    layers = {
        "state": STATE,
        "tokens": TOKENS,
        "replication": REPLICATION,
        "mount": MOUNT,
        "cluster": CLUSTER,
        "campaign": CAMPAIGN,
    }
    return {(layer, name) for layer, names in layers.items() for name in names}


class Listing:
    """A plugin of pytest that remembers which tests found a bug, and how long they took."""

    def __init__(self) -> None:
        self.found: dict[Bug, tuple[float, str]] = {}
        self.passed: dict[Bug, str] = {}
        """Bugs that a test did not notice, with the reason."""
        self.skipped: dict[Bug, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        bug = dict(report.user_properties).get("bug")
        if bug is None:
            return
        key = (str(bug[0]), str(bug[1]))
        if report.failed:
            self.passed[key] = f"{report.nodeid}\n{report.longreprtext[-2000:]}"
        elif report.skipped:
            self.skipped[key] = f"skipped: {report.nodeid}"
        elif report.when == "call":
            cheapest = self.found.get(key, (report.duration, report.nodeid))
            self.found[key] = min(cheapest, (report.duration, report.nodeid))


def main() -> int:
    """Return 1 if a bug passes or another test fails."""
    begun_s = time.monotonic()
    listing = Listing()
    output = io.StringIO()
    chosen = ["--target=bugs", "--target=test", "--target=test-more", "-m", "planted or stock"]
    with contextlib.redirect_stdout(output):
        code = pytest.main(["-q", *chosen, *sys.argv[1:]], plugins=[listing])
    if code != pytest.ExitCode.OK:
        print(output.getvalue())
    if code not in {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}:
        return 1
    every = listed_bugs() | {*listing.found, *listing.passed, *listing.skipped}
    for bug in sorted(every):
        took_s, test = listing.found.get(bug, (0.0, listing.skipped.get(bug, "NO TEST")))
        result = f"PASSES: {listing.passed[bug]}" if bug in listing.passed else test
        print(f"{bug[0]:12}{bug[1]:32}{took_s:6.1f} s  {result}")
    passed = (every - {*listing.found, *listing.skipped}) | {*listing.passed}
    took_s = time.monotonic() - begun_s
    print(f"{len(every)} planted bugs in {took_s:.0f} s, {len(passed)} passed unnoticed")
    return 1 if passed or code else 0


if __name__ == "__main__":
    sys.exit(main())
