"""Name the files that git ignores: in warnings, in reports, and in the record of a clone."""

from __future__ import annotations

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from nokv.client.paths import encode_name
from nokv.client.versions.diff import Difference
from nokv.client.versions.merging.resolution import CACHES
from nokv.client.versions.merging.stored_patterns import sparing_git
from nokv.client.versions.trees import is_directory
from nokv.errors import NotSupported
from nokv.types.limits import IGNORED_BYTES_MAX

if TYPE_CHECKING:
    from nokv.client.versions.merging.working_tree import WorkingTree

GROUP_MAX: Final = 10
"""Similar paths that are named one by one."""

NAMES_MAX: Final = 100
"""Paths and groups in one line."""

STORED_BYTES_MAX: Final = IGNORED_BYTES_MAX // 4
"""The patterns of one merge. The rest remains for later ones."""


def by_folder(paths: Iterable[str], folders: Mapping[str, str] | None = None) -> str:
    """Return paths as one line. Many similar ones, or many with one of `folders`, are counted."""
    groups = defaultdict[str, list[str]](list)
    for path in sorted(paths):
        folder = (folders or {}).get(path, path)
        above, slash, name = folder.rpartition("/")
        if encode_name(name) in CACHES:
            groups[f"**/{name}/"].append(path)
        elif folder != path:
            groups[f"{folder}/"].append(path)
        else:
            groups[f"{above}{slash}*{posixpath.splitext(name)[1]}"].append(path)
    names = [f"{label} ({len(some):,})" for label, some in groups.items() if len(some) > GROUP_MAX]
    single = (path for some in groups.values() if len(some) <= GROUP_MAX for path in some)
    names = sorted((*single, *names), key=lambda name: (name.count("/"), name))
    more = len(names) - NAMES_MAX
    rest = f", and {more:,} more" if more > 0 else ""
    return ", ".join(names[:NAMES_MAX]) + rest


async def warnings_of(
    tree: WorkingTree, lost: Iterable[str], changes: Iterable[Difference]
) -> tuple[str, ...]:
    """Warn of the ignored files among those that the target loses, and of hooks that it gets."""
    ours, folders, hooks = tree.of_target(), dict[str, str](), list[str]()

    def check_lost(path: str) -> None:
        with suppress(NotSupported):
            if part := ours.ignored_part(path.removesuffix("/"), is_directory=path.endswith("/")):
                folders[path] = part

    def check_written(path: str) -> None:
        with suppress(NotSupported):
            if {".git", "node_modules"}.isdisjoint(path.split("/")) and ours.is_hook(path):
                hooks.append(path)

    written = (
        one for one in changes if one.old_path or (one.after and not is_directory(one.after))
    )
    await tree.loader.each(lost, check_lost)
    await tree.loader.each((one.path for one in written), check_written)
    found = (
        ("files that git ignores are replaced or removed", by_folder(folders, folders)),
        ("hooks of git are changed, and can run commands", by_folder(hooks)),
    )
    return tuple(f"{text}: {names}" for text, names in found if names)


def stored_patterns(paths: Collection[str]) -> tuple[bytes, ...]:
    """Return patterns that keep a merge in the other direction from removing skipped paths.

    If they would take too much room, the largest groups get wider patterns.
    """
    texts = {"/" + re.sub(r"[*?[]", r"[\g<0>]", path) for path in paths}
    for widen in (_by_name, _by_suffix, _by_parent):
        size = sum(len(_stored(one)) + 1 for one in texts)
        sizes = Counter[str]()
        for one in texts:
            sizes[widen(one)] += len(_stored(one)) + 1
        counts, chosen = Counter(map(widen, texts)), set()
        for wide, saved in sizes.most_common():
            if size > STORED_BYTES_MAX and counts[wide] > GROUP_MAX:
                size += len(_stored(wide)) + 1 - saved
                chosen.add(wide)
        texts = chosen | {one for one in texts if widen(one) not in chosen}
    return tuple(sorted(map(_stored, texts)))


def _stored(text: str) -> bytes:
    return encode_name(sparing_git(text))


def _by_name(text: str) -> str:
    return posixpath.basename(text)


def _by_suffix(text: str) -> str:
    """Return the pattern for the same suffix, below the same directory of the top."""
    first, slash, _ = text[1:].partition("/")
    suffix = posixpath.splitext(text)[1]
    if not suffix or text[0] != "/":
        return text
    return f"/{first}/**/*{suffix}" if slash else f"/*{suffix}"


def _by_parent(text: str) -> str:
    return text.rpartition("/")[0] + "/*" if text[0] == "/" else text
