"""The public suites of versitygw and Ceph. Each failure needs a reason in `expected/`."""

from __future__ import annotations

import configparser
import os
import re
import subprocess
import sys
from collections import Counter
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from nokv.gateway.operations.routes import ROUTES
from nokv.testing.programs import program

pytestmark = [pytest.mark.gateway, pytest.mark.timeout(3000)]

OPERATIONS = "|".join(route.name for route in ROUTES.values())
GROUPS = re.compile(
    f"({OPERATIONS})_|Completed|Authentication|Presigned|Router|(Uns|S)igned|.*_not_implemented"
)
"""The other groups of versitygw test its IAM server, and operations that the gateway lacks."""


def judge(suite, results, passed_min, output, folder):
    """Compare (outcome, test) with the file of patterns. Each pattern must explain a failure."""
    (log := folder / f"{suite}.log").write_text(output)
    text = (Path(__file__).parent / "expected" / f"{suite}.txt").read_text()
    patterns = re.sub(r"#.*", "", text).split()
    failed = {name for outcome, name in results if outcome in ("FAIL", "ERROR")}
    passed = {name for outcome, name in results if outcome == "PASS"} - failed
    print(f"{suite}: {dict(Counter(outcome for outcome, _ in results))}; see {log}")
    assert not [name for name in sorted(failed) if not any(fnmatchcase(name, p) for p in patterns)]
    assert not [p for p in patterns if not any(fnmatchcase(name, p) for name in failed)]
    assert len(passed) >= passed_min


def test_versitygw(site):
    """Each test gets a process, because an unexpected answer can crash it."""
    command = program("versitygw"), "test", "--endpoint", site.plain.endpoint
    names = re.findall(r"Runs (\S+) integration test", site.run(*command, "--help"))
    results, log = [], ""
    for name in sorted(filter(GROUPS.match, names)):
        output = re.sub(r"\x1b\[\d+m", "", site.run(*command, name, check=False))
        outcome = "PASS" if "\nPASS " in output and "\nFAIL " not in output else "FAIL"
        # It compares the code first, and then demands the words of AWS.
        results.append(("WORDING" if "expected error message to be" in output else outcome, name))
        log += f"== {results[-1][0]} {name}\n{output}"
        for bucket in site.fs.listdir("/s3"):
            site.fs.remove_tree(f"/s3/{bucket}")
        for private in site.fs.glob("/.nokv/token-*/s3-*"):
            site.fs.remove_tree(private)
    judge("versitygw", results, 163, log, site.folder)


@pytest.mark.skipif("S3_TESTS" not in os.environ, reason="S3_TESTS names no checkout of s3-tests")
def test_ceph(site):
    checkout, venv = Path(os.environ["S3_TESTS"]).resolve(), Path(sys.prefix, "s3-tests")
    if not (venv / "bin/pytest").exists():
        uv = sys.executable, "-m", "uv", "--quiet"
        subprocess.run([*uv, "venv", "--clear", "--python", sys.executable, venv], check=True)
        install = "pip", "install", "--python", venv, "-r", checkout / "requirements.txt"
        subprocess.run([*uv, *install], check=True)
    config = configparser.RawConfigParser()
    config["DEFAULT"] = {
        "host": "127.0.0.1",
        "port": site.plain.port,
        "is_secure": False,
        "ssl_verify": False,
    }
    config["fixtures"] = {"bucket prefix": "test-{random}-"}
    users = "s3 main", "s3 alt", "s3 tenant", "iam", "iam root", "iam alt root"
    for uid, user in enumerate(users, 1000):
        keys = site.plain.environment(
            site.fs.tokens.create(f"u{uid}", write="/s3", user=1000).secret
        )
        config[user] = dict.fromkeys(("display_name", "user_id", "email", "tenant"), uid)
        config[user].update(
            access_key=keys["AWS_ACCESS_KEY_ID"], secret_key=keys["AWS_SECRET_ACCESS_KEY"]
        )
    with (site.folder / "s3tests.conf").open("w") as file:
        config.write(file)
    files = [checkout / f"s3tests/functional/test_{name}.py" for name in ("s3", "headers")]
    command = venv / "bin/pytest", "-rA", "--tb=no", "-p", "no:cacheprovider", *files
    output = site.run(*command, check=False, S3TEST_CONF=file.name, COLUMNS="300")
    results = re.findall(r"(?m)^(PASS|FAIL|ERROR)\w* \S*::test_(\w+)", output)
    judge("ceph", results, 239, output, site.folder)
