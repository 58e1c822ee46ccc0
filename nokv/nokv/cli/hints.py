"""Command-line versions of the SDK's hints, which may name Python functions and arguments."""

from __future__ import annotations

from typing import Final

COMMAND_LINE: Final = {
    "use None for no limit": "to remove the limits: nokv quota clear",
    "compare a directory below, or without expanding": "compare a directory below, or --shallow",
    "connect again": "run the command again",
    "give nanoseconds since 1970, or NOW": "leave -p out: the time of the file is out of range",
    "list the snapshots: nokv snapshot list": "snapshots expire unless they are held; list them:"
    " nokv snapshot list",
    "skip it: skip_special=True, --skip-special": "skip it: --skip-special",
    "create it first: mkdir(parents=True), nokv mkdir -p": "add -p to create it",
    "open it and pass the file object": "pipe its bytes: nokv put - PATH",
    "open it again, or read it inside fs.pinned()": "run the command again, or read a snapshot",
    "paths start with '/'": "paths in the namespace start with '/'; nokv put and publish take the"
    " local path first, nokv get last",
    "pin a version before you read it, or read the current state": "leave --at out to read the"
    " current state",
    "publish files with put": "copy single files with nokv put",
    "read it inside fs.pinned()": "read a snapshot: nokv snapshot create, then --at NAME",
    "read one of those, or pin it: fs.pinned(path)": "read one of those, or the live tree",
    "resolve it first: posixpath.normpath": "write the path without '..'",
    "say where to restore it to": "restore it elsewhere: --to PATH",
    'use mode "merge", or publish to a directory in it': "use --merge, or publish to a directory in"
    " it",
    "use publish_tree, or -r": "copy a directory with -r",
}
"""Maps hints of the SDK to hints for the command line."""


def for_command_line(hint: str) -> str:
    """Return the command-line version of a hint, or the hint itself if it needs no other words."""
    return COMMAND_LINE.get(hint, hint).replace("rows=directories", "--rows directories")
