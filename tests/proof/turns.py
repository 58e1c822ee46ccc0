"""Choose what differs from commit to commit in `make proof`: files, their order, and seeds."""

from __future__ import annotations

import random
import subprocess
from collections.abc import Collection
from pathlib import PurePath

RECENT_COMMITS = 30

SUBJECTS = {
    "tests/cluster": ("nokv/nokv/server", "nokv/nokv/admin", "nokv/nokv/backup", "nokv/nokv/local"),
    "tests/csi": ("csi",),
    "tests/deploy": ("deploy",),
    "tests/exhaustive": ("nokv/nokv/state", "model"),
    "tests/faults": ("nokv/nokv/server", "nokv/nokv/kv", "replication"),
    "tests/libraries": (
        "nokv/nokv/torch",
        "nokv/nokv/client/pieces",
        "nokv/nokv/client/training",
        "nokv/nokv/client/datasets",
        "nokv/nokv/fsspec",
        "requirements/libraries.lock",
    ),
    "tests/machine": ("nokv/nokv/state", "model"),
    "tests/manual": ("docs/guides", "docs/tutorials", "nokv/nokv/cli"),
    "tests/merging": ("nokv/nokv/client/versions", "nokv/nokv/state/ops/merging"),
    "tests/posix": ("fuse",),
    "tests/powercut": ("nokv/nokv/kv", "replication"),
    "tests/regressions": ("replication",),
    "tests/schedules": ("fuse",),
    "tests/simulation": ("nokv/nokv/server", "replication"),
    "tests/stores": ("nokv/nokv/objects", "nokv/nokv/client/buckets"),
    "tests/tokens": ("nokv/nokv/state/scopes",),
}
"""The source that a folder tests. The folders of `tests/unit` mirror theirs."""

BOOT = (
    "deploy/ansible/",
    "docs/guides/operations/compute-nodes.md",
    "fuse/nokv_fuse/process/",
    "nokv/nokv/cli/fstab.py",
    "nokv/nokv/cli/mount/mount.py",
    "nokv/nokv/host/mounts.py",
    "tests/hosts/",
)
"""Besides the units: the lines of fstab, the mount's start and end, and their test."""


def _git(*arguments: str) -> str:
    """Return the output of git; nothing if this is a source archive."""
    try:
        return subprocess.check_output(["git", *arguments], text=True, stderr=subprocess.DEVNULL)
    except OSError, subprocess.CalledProcessError:
        return ""


def changed_lately() -> set[str]:
    """Return the files that the last commits have changed, and those with uncommitted changes."""
    return {
        *_git("log", f"-{RECENT_COMMITS}", "--name-only", "--format=").split(),
        *_git("diff", "--name-only", "HEAD").split(),
        *_git("ls-files", "--others", "--exclude-standard").split(),
    }


def commits() -> int:
    return int(_git("rev-list", "--count", "HEAD") or 0)


def first_seed(seed: int) -> int:
    """Return where the searches begin. Each commit and each seed of the proof has its own place."""
    return random.Random(f"{_git('rev-parse', 'HEAD').strip()} {seed}").randrange(10**9)


def has_subject_changed(folder: PurePath, changed: Collection[str]) -> bool:
    """Return whether the source that a folder tests has changed, or a helper of those tests."""
    subjects = SUBJECTS.get("/".join(folder.parts[:2]), ())
    if folder.parts[1] == "unit":
        top, *below = folder.parts[2:] or [""]
        subjects = ["/".join([one, *below]) for one in (f"nokv/nokv/{top}", f"{top}/nokv_{top}")]
    prefixes = tuple(f"{one.rstrip('/')}/" for one in (folder.as_posix(), *subjects))
    return any(f"{one}/".startswith(prefixes) and "/test_" not in one for one in changed)


def has_boot_changed(changed: Collection[str]) -> bool:
    return any(one.startswith(BOOT) or one.endswith(".service") for one in changed)


def in_order(files: Collection[str], changed: Collection[str], turn: int) -> list[str]:
    """Sort test files into three groups, and shuffle each one by the turn.

    1. The file has changed, or a module of its name.
    2. The subject of its folder has changed.
    3. All others.
    """
    modules = {f"test_{PurePath(one).name}" for one in changed}
    groups: tuple[list[str], ...] = [], [], []
    for file in sorted(files):
        if file in changed or PurePath(file).name in modules:
            groups[0].append(file)
        else:
            groups[1 if has_subject_changed(PurePath(file).parent, changed) else 2].append(file)
    return [file for group in groups for file in random.Random(turn).sample(group, len(group))]
