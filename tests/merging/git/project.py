"""A git repository in the namespace, and its clone."""

from __future__ import annotations

from typing import Any

import pytest
from tests.posix.conftest import Namespace

from nokv import MergeResult
from nokv.errors import NokvError

ENVIRONMENT = {
    **dict.fromkeys(("GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME"), "test"),
    **dict.fromkeys(("GIT_AUTHOR_EMAIL", "GIT_COMMITTER_EMAIL"), "test@example.org"),
    **dict.fromkeys(("GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM"), "/dev/null"),
    "GIT_EDITOR": "true",
    "GIT_TEMPLATE_DIR": "",
    "GIT_ALLOW_PROTOCOL": "file",
    "GIT_CONFIG_PARAMETERS": "'maintenance.auto=false' 'gc.auto=0'",
}

PRELUDE = 'commit() { echo "$2" > $1; git add $1; git commit -qm "$2"; }'
"""`commit FILE TEXT` commits a file, with its text as the message."""

FORGET = "mount -i -o remount $M"
"""Makes the kernel drop its names and attributes, so that git sees a merge at once."""

FINGERPRINT = "find .git -type f -o -type l | sort | xargs cksum"


class Project:
    def __init__(self, namespace: Namespace, fs: Any, address: str, top: str) -> None:
        self.namespace, self.fs, self.address = namespace, fs, address
        self.repo, self.copy = f"{top}/repo", f"{top}/copy"
        fs.mkdir(top)
        fs.clone("/first", self.repo)

    def begin(self, theirs: str = "", ours: str = "", base: str = "") -> None:
        """Change the repository and clone it. Then change the copy and the original."""
        self.ours(base)
        self.fs.clone(self.repo, self.copy, keep_base=True)
        self.theirs(theirs)
        self.ours(ours)

    def run(self, path: str, script: str) -> str:
        return (
            script and self.namespace.shell(f"{FORGET}; {PRELUDE}; cd $M{path}; {script}").rstrip()
        )

    def ours(self, script: str) -> str:
        return self.run(self.repo, script)

    def theirs(self, script: str) -> str:
        return self.run(self.copy, script)

    def merge(self, **options: Any) -> MergeResult:
        """Merge as a reviewer does: a dry run, and then exactly that."""
        seen = self.fs.merge(self.copy, self.repo, dry_run=True, **options)
        done = self.fs.merge(self.copy, self.repo, expect=seen.expect, **options)
        assert done.repositories == seen.repositories
        self.ours("git fsck --full")
        return done

    def refused(self, kind: type[NokvError], **options: Any) -> None:
        before = self.ours(FINGERPRINT)
        with pytest.raises(kind):
            self.fs.merge(self.copy, self.repo, **options)
        assert self.ours(FINGERPRINT) == before

    def subjects(self, what: str = "--all") -> set[str]:
        return set(self.ours(f"git log --format=%s {what}").splitlines()) - {"first"}
