"""Describe a fetch: its commits, its risks, and the commands that use it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import islice
from typing import Final

from dulwich.objects import Commit

from nokv.client.versions.fetching.branch import Branch
from nokv.client.versions.fetching.result import Fetched
from nokv.client.versions.fetching.reviews import reviewed_refs, short_name
from nokv.client.versions.git.checkout import Checkout, resolve
from nokv.client.versions.merging.repositories.commits import plain_name
from nokv.client.versions.merging.repositories.report import COMMITS_MAX, naming, shown_commit
from nokv.errors import quoted

_TRUNKS: Final = (b"refs/heads/main", b"refs/heads/master")


def report(branch: Branch) -> Fetched:
    """Return the result of a fetch. It blocks, and raises as `Branch` does."""
    owned, reviewed = branch.sides.target.refs, []
    commits = branch.history.beyond([branch.tip], [resolve(owned)])
    if name := os.fsencode(branch.copy.branch):
        reviewed = reviewed_refs(branch.history, owned, name, branch.ref, branch.tip)
    warnings = list(_warnings(branch, commits))
    if reviewed and commits:
        refs = ", ".join(map(short_name, reviewed))
        warnings.append(f"the copy lacks commits that were added to {refs}, so join the two")
    return Fetched(
        ref=short_name(branch.ref),
        commit=branch.tip.decode(),
        has_uncommitted=branch.tip != branch.head,
        commits=tuple(shown_commit(*row) for row in islice(commits.items(), COMMITS_MAX)),
        kept=tuple(map(short_name, branch.kept)),
        warnings=tuple(warnings),
        next_steps=tuple(_next_steps(branch, reviewed)) if commits else (),
    )


def _next_steps(branch: Branch, reviewed: list[bytes]) -> Iterator[tuple[str, str]]:
    ref, remote = short_name(branch.ref), _remote(branch.sides.target)
    yield "read it", f"git log -p ..{ref}"
    yield "merge it", f"git merge {ref}"
    if not reviewed:
        target = quoted(f"{ref}:refs/heads/{_pushed_name(branch)}")
        yield "push it", f"git push {remote} {target}"
        return
    # Without the reviewer's commits, the remote would reject a push.
    name = quoted(branch.copy.branch)
    remote_refs = [quoted(short_name(one)) for one in reviewed if one.startswith(b"refs/remotes/")]
    merges = [f"git merge --no-edit {other}" for other in (*remote_refs, ref)]
    yield "join them", " && ".join([f"git switch {name}", *merges])
    yield "push it", f"git push {remote} {name}"


def _remote(original: Checkout) -> str:
    names = [section[-1] for section in original.config.sections() if section[0] == b"remote"]
    return quoted(names[0].decode(errors="replace")) if len(names) == 1 else "origin"


def _pushed_name(branch: Branch) -> str:
    """Return a branch for the remote. Unreviewed work must not land on one of the owner's."""
    if branch.copy.branch:  # it was free when the copy began
        return branch.copy.branch
    label = plain_name(branch.copy.name.encode())
    ref = b"refs/heads/" + label
    if ref in branch.sides.target.refs or ref in _TRUNKS:
        return f"nokv/{label.decode()}"
    return label.decode()


def _warnings(branch: Branch, commits: dict[bytes, Commit]) -> Iterator[str]:
    history, files = branch.history, branch.files
    written: set[bytes] = set()
    touched: set[bytes] = set()
    for name, commit in commits.items():
        first_parent = commit.parents[0] if commit.parents else b""
        changes = history.changes(first_parent, name)
        touched.update(changes)
        written.update(path for path, contents in changes.items() if contents)
    ignored = set(filter(files.is_ignored, written))
    text = "the commits add paths that you ignore, and git merge would overwrite yours"
    yield from naming(text, ignored)
    if not branch.copy.branch:
        text = "the commits have files that you had not committed when the copy began"
        yield from naming(text, files.uncommitted_at_start(history, touched - ignored))
    submodules = {path + b"/" for path in branch.submodules}
    for reason, paths in files.left_out.items():
        yield from naming(f"changes remain in the copy, because {reason}", paths - submodules)
    if branch.is_rewritten:
        yield (
            "the copy has left commits that you have merged or pushed,"
            " so git merge keeps their changes"
        )
    if branch.sides.source.unfinished:
        yield "the copy is within a merge or rebase, so files may have conflict markers"
