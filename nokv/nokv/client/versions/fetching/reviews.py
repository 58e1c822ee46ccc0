"""Find the commits that others have added to the branch of a copy."""

from __future__ import annotations

from collections.abc import Mapping

from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import resolve
from nokv.client.versions.git.history import History


def reviewed_refs(
    history: History, owned: Mapping[bytes, bytes], branch: bytes, work: bytes, tip: bytes
) -> list[bytes]:
    """Return the owner's refs for a branch that have commits from neither the copy nor a fetch.

    Args:
        history: has the commits of the owner and of the copy.
        owned: the refs of the owner.
        branch: the name of the copy's branch.
        work: the ref that fetches of the copy set.
        tip: the newest commit of the copy.
    """
    known = [tip, *(resolve(owned, name) for name in owned if name.startswith(work))]
    found = []
    for name in sorted(owned):
        if _is_named(name, branch) and history.beyond([resolve(owned, name)], known):
            found.append(name)
            known.append(resolve(owned, name))
    return found


def _is_named(ref: bytes, branch: bytes) -> bool:
    if ref.startswith(b"refs/remotes/") and not layout.is_kept_ref(ref):
        return ref.split(b"/", 3)[3:] == [branch]
    return ref == b"refs/heads/" + branch


def short_name(ref: bytes) -> str:
    """Return a branch or a remote ref as users type it."""
    return ref.split(b"/", 2)[2].decode(errors="surrogateescape")
