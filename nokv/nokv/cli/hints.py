"""The command line's words for remedies, whose own texts may name functions of the SDK."""

from __future__ import annotations

from typing import Final

from nokv.errors import NokvError, Remedy

REMEDIES: Final[dict[Remedy | None, str]] = {
    Remedy.ABSOLUTE_PATH: "paths in the namespace start with '/'; nokv put and publish take the"
    " local path first, nokv get last",
    Remedy.COMPARE_LESS: "compare a directory below, or --shallow",
    Remedy.CONNECT_AGAIN: "run the command again",
    Remedy.CLONE: "clone it: nokv clone",
    Remedy.CREATE_DIRECTORY: "create it first: nokv mkdir",
    Remedy.CREATE_PARENTS: "add -p to create it",
    Remedy.FORCE_ACCEPT: "check its files with nokv run --diff, then accept it with --force",
    Remedy.GET_AGAIN: "get it again into a new directory, or use --at",
    Remedy.GIVE_TIME: "leave -p out: the time of the file is out of range",
    Remedy.LIST_SNAPSHOTS: "snapshots expire unless they are held; list them: nokv snapshot list",
    Remedy.MERGE: "use --merge, or publish to a directory in it",
    Remedy.NO_LIMIT: "to remove the limits: nokv quota clear",
    Remedy.NORMALIZE_PATH: "write the path without '..'",
    Remedy.OPEN_AGAIN: "run the command again, or read a snapshot",
    Remedy.PIN_FIRST: "leave --at out to read the current state",
    Remedy.PIN_PLACED: "read one of those, or the live tree",
    Remedy.PUT_FILE: "copy single files with nokv put",
    Remedy.PUT_PARENTS: "create missing directories with --parents",
    Remedy.PUT_STREAM: "pipe its bytes: nokv put - PATH",
    Remedy.PUT_TREE: "copy a directory with -r",
    Remedy.READ_PINNED: "read a snapshot: nokv snapshot create, then --at NAME",
    Remedy.RECURSE: "copy it with -r",
    Remedy.RECURSE_OR_CLONE: "copy it with -r, or at once: nokv clone",
    Remedy.RECURSE_OR_PUBLISH: "copy it with -r, or publish it",
    Remedy.REPLACE: "replace it without -n, or skip it with -u",
    Remedy.RESTORE_ELSEWHERE: "restore it elsewhere: --to PATH",
    Remedy.SKIP_SPECIAL: "skip it: --skip-special",
}


def hint_of(error: NokvError) -> str:
    """Return the hint of an error for the command line."""
    return REMEDIES.get(error.remedy) or with_options(error.hint)


def with_options(text: str) -> str:
    """Return a hint or note of a verb, with its argument `rows` spelled as an option."""
    return text.replace("rows=directories", "--rows directories")
