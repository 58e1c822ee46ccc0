"""The tutorials work as they are written, also that on PyTorch."""

import re

import pytest
from tests.manual.transcripts import ROOT, compare, run_alone


@pytest.mark.fuse
def test_a_killed_job_resumes_on_three_ranks():
    text = (ROOT / "docs/tutorials/pytorch.md").read_text(encoding="utf-8")
    outputs = run_alone(text, 0)
    compare(text, outputs)
    first, second = re.findall(r"start after step (\d+), with (\d+) files", "".join(outputs))
    assert (first[0], second) == ("0", ("20", first[1]))
    losses = dict(re.findall(r"/(step-\d+), val_loss (\S+)", "".join(outputs)))
    assert min(losses, key=lambda step: float(losses[step])) in outputs[-2]


@pytest.mark.fuse
def test_the_readme_and_the_tutorials_work_one_after_the_other_in_one_shell():
    index = (ROOT / "docs/README.md").read_text(encoding="utf-8").partition("\n## Tutorials")[2]
    pages = re.findall(r"(?m)^- \[.*\]\((tutorials/.*)\)", index)
    assert len(pages) == len(list(ROOT.glob("docs/tutorials/*.md")))
    paths = [ROOT / "README.md", *(ROOT / "docs" / page for page in pages)]
    text = "```console\n$ nokv up --require-token\n```\n"  # The README has it in a plain block.
    text += "".join(path.read_text(encoding="utf-8") for path in paths)
    compare(text, run_alone(text, 0))
