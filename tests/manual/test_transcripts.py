"""Every page with commands works on a new machine, as it is written."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.manual.transcripts import ALICE, ROOT, compare, recorded, run_alone, run_here, steps

from nokv.testing.programs import ProgramUnavailable

PAGES = {
    str(page.relative_to(ROOT)): text
    for page in sorted((ROOT / "docs").rglob("*.md"))
    if steps(text := page.read_text(encoding="utf-8"))
    and "$ torchrun" not in text  # tests/libraries runs that
}
SECTIONS = (ROOT / "README.md").read_text(encoding="utf-8").split("\n### ")
PAGES["README.md"] = "".join(one for one in SECTIONS if "import torch" not in one)
CASES = [(page, ALICE) for page in PAGES] + [(page, 0) for page in PAGES if "tutorials" in page]
MARKS = dict.fromkeys(CASES, pytest.mark.mount) | {
    ("README.md", ALICE): (),
    ("docs/tutorials/getting-started.md", 0): pytest.mark.more,
    ("docs/guides/operations/security.md", ALICE): pytest.mark.more,
}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("page", "uid"), [pytest.param(*one, marks=MARKS[one]) for one in CASES])
def test_a_page(page: str, uid: int) -> None:
    has_programs = all(map(shutil.which, ("fusermount3", "ip")))
    if os.geteuid() or not Path("/dev/fuse").exists() or not has_programs:
        pytest.skip("needs root, /dev/fuse, fuse3 and iproute2")
    if "$ nokv run --sandbox" in PAGES[page] and not shutil.which("bwrap"):
        pytest.skip("needs bubblewrap")
    user = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]
    if subprocess.run([*user, sys.executable, "-Ic", "import nokv.cli"], check=False).returncode:
        pytest.skip("other users cannot run the Python of these tests")
    try:
        compare(PAGES[page], run_alone(PAGES[page], uid))
    except ProgramUnavailable as error:
        pytest.skip(str(error))


@pytest.mark.parametrize("wrong", ["$ false | true", "$ true  # fails", "$ cat /dev/null\ndata"])
def test_a_wrong_transcript_fails(wrong: str) -> None:
    text = f"```console\n{wrong}\n$ true\n```\n"
    with pytest.raises(AssertionError):
        compare(text, run_here(text))


def test_recording_replaces_the_output() -> None:
    text = "```console\n$ echo \\\n    new\nold\n$ false  # fails\n```\n"
    assert recorded(text, run_here(text)) == text.replace("old", "new")
