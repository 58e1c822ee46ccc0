"""`pytest --target NAME`: run the tests of one make target, and count those left to the others.

A test's markers choose exactly one target. All targets collect all of `tests`, so each test is run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator
from typing import Any

import pytest

MARKERS = {
    "job": "test-jobs",
    "libraries": "test-libraries",
    "kernels": "test-kernels",
    "hosts": "test-hosts",
    "agents": "test-agents",
    "planted": "bugs",
    "stock": "bugs",
    "images": "test-images",
    "kubernetes": "test-kubernetes",
    "mount": "test-mount",
    "csi": "test-csi",
    "console": "test-console",
    "gateway": "test-gateway",
    "azure": "test-stores",
    "long": "test-long",
    "more": "test-more",
}
"""The markers that take a test out of `make test`, and the target that runs it instead.

With `keep=N`, N evenly spaced cases of the test remain, the first one among them; with
`keep=True`, all remain. That is for planted bugs whose test also checks the product without them.
If a test has several of these markers, a case remains only if each of them keeps it.
"""

TARGETS = ("test", *dict.fromkeys(MARKERS.values()))

NO_SKIPS = {"test-agents", "test-console", "test-jobs", "test-libraries", "test-kernels"}
"""These targets install what their tests need, so a skip is a failure."""


def target_of(item: pytest.Item, case: int, cases: int) -> str:
    for name, target in MARKERS.items():
        if marker := item.get_closest_marker(name):
            keep = marker.kwargs.get("keep", 0)
            if keep is not True and case * keep % cases >= keep:
                return target
    return "test"


class Targets:
    """Selects in the process that collects, and reports in the one that prints."""

    def __init__(self, chosen: list[str]) -> None:
        self.chosen = chosen
        self.cases: dict[str, list[pytest.Item]] = defaultdict(list)
        self.left: dict[str, int] = {}

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self.cases[item.nodeid.partition("[")[0]].append(item)

    @pytest.hookimpl(trylast=True)  # after -m and -k
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        targets = {
            item: target_of(item, case, len(cases))
            for cases in self.cases.values()
            for case, item in enumerate(cases)
        }
        others = [item for item in items if targets[item] not in self.chosen]
        items[:] = [item for item in items if targets[item] in self.chosen]
        config.hook.pytest_deselected(items=others)
        self.left = dict(Counter(targets[item] for item in others))
        getattr(config, "workeroutput", {})["left"] = self.left

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any, Any]:
        report = yield
        if report.skipped and NO_SKIPS.issuperset(self.chosen) and not hasattr(report, "wasxfail"):
            report.outcome = "failed"
            report.longrepr = f"This target allows no skips. {report.longrepr[2]}"
        return report

    pytest_make_collect_report = pytest_runtest_makereport  # a whole file can be skipped too

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self.left = getattr(node, "workeroutput", {}).get("left", self.left)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("left to other targets")
        for target, count in sorted(self.left.items()):
            terminalreporter.write_line(f"make {target:23}{count:8}")
