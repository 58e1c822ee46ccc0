"""The texts of errors under state format 1, where they are part of the replicated result.

Nodes compare these texts byte for byte, also when they replay an old log. To reword an error, raise
it with a template and its values, and record the old texts here:

    raise AlreadyExists("{}: the name is taken", path)

    "{}: the name is taken": ("{}: file exists", ""),
"""

from __future__ import annotations

from typing import Final

from nokv.errors import NokvError

TEXTS: Final[dict[str, tuple[str, str]]] = {
    # Access.
    "permission denied: uid {0} lacks '{1}' for {3} (mode {2:04o}, owner {4}:{5})": (
        "uid {} lacks {} on mode {:04o}",
        "",
    ),
    "only the owner (uid {1}) or root may do this, not uid {0}": (
        "uid {} is not the owner, {}",
        "",
    ),
    "{} is only allowed for root": ("{} needs uid 0", ""),
    "uid {} owns neither the entry nor the directory, which is sticky": (
        "the directory is sticky, and neither it nor the entry is the caller's",
        "",
    ),
    # Paths.
    "inode {}:{} does not exist": ("no inode {}:{}", ""),
    "inode {}:{} was removed, or is staged by another session": (
        "inode {}:{} lies in a tree that was removed, or is not this session's",
        "",
    ),
    "{}: the path component before '{}' is not a directory": (
        "{}: what stands before '{}' is not a directory",
        "",
    ),
    "{}: permission denied: uid {} may not search the directory of '{}'": (
        "{}: uid {} may not look up '{}'",
        "",
    ),
    "{}: no such file or directory ('{}' does not exist)": (
        "{}: no such file or directory (no '{}' on the way)",
        "",
    ),
    "the file has generation {}, and {} was expected": ("generation {}; {} was expected", ""),
    "a range of more than {} chunks": (
        "a truncate that cuts more than {} chunks",
        "truncate in steps of 256 GiB",
    ),
    "{0} is a directory": ("a directory has no body", ""),
    "{} is {}, not a regular file": ("only regular files have bodies", ""),
    "{} is {} and cannot be written": (
        "only regular files have bodies",
        "publish to the link's target, or another name",
    ),
    "{} is immutable or append-only": ("the file is immutable or append-only", ""),
    "{} contains the source": ("the target holds the source", ""),
    # Quotas.
    "the quota of {2} allows {3} {1}, and this change needs {0}": (
        "{} {} below {}, which may hold {}",
        "remove something below {2}, or raise its quota",
    ),
    "{1} has {2} entries; its quota is {0}": (
        "a directory above may hold {} entries, and does",
        "raise its quota, or remove something below it",
    ),
    # Snapshots, backups and the trash.
    "{!r} is not a valid name for a snapshot": (
        "a snapshot can't be named {!r}",
        "letters, digits, '.', '_', ':' and '-', at most 100",
    ),
    "a snapshot cannot have a lease of {} ns": (
        "a snapshot's lease of {} ns",
        "between a second and a hundred years",
    ),
    "snapshot {!r} does not exist": ("no snapshot {!r}", "see what there is: nokv snapshot list"),
    "snapshot {!r} already exists": (
        "a snapshot {!r} exists",
        "choose another name, or delete that one: nokv snapshot delete",
    ),
    "only root, uid {1}, who made this snapshot, and uid {2}, who owns its directory, may"
    " do this, not uid {0}": (
        "uid {} neither made the snapshot ({} did) nor owns what it shows ({} does)",
        "",
    ),
    "only the owner (uid {1}) may keep a snapshot of this directory so long, not uid {0}": (
        "uid {} does not own the directory; {} does, and may hold it",
        "with a lease of at most 30 days: --ttl 7d",
    ),
    "{!r} is a snapshot of another directory, {}": (
        "snapshot {!r} is of another directory",
        "clone it, and move the clone to its place",
    ),
    "{!r} is not a valid name for a backup": (
        "a backup can't be named {!r}",
        "letters, digits, '.', '_' and '-', at most 100",
    ),
    "backup {} does not exist": ("no backup {}", ""),
    "backup {} already exists": (
        "a backup {} exists",
        "choose another name, or delete it: nokv backup delete",
    ),
    "{} views below {}; the limit is {}": (
        "{} views below {}; the limit is {}",
        "remove its subdirectories one by one",
    ),
    "entry {}-{} of the trash does not exist": (
        "no entry {}-{} in the trash",
        "see what there is: nokv trash list",
    ),
    "entry {}-{} is in the trash of another view": (
        "the entry lies in the trash of another view",
        "restore it where it was, then copy it",
    ),
}
"""Today's template -> message and hint under format 1, with the same values."""


def restore_text(error: NokvError) -> NokvError:
    """Return the error with its text under format 1.

    An error without values is never reworded: its text may contain a user's name, and so may equal
    any template.
    """
    old = TEXTS.get(error.template) if error.values else None
    if old is None:
        return error
    message, hint = (text.format(*error.values) for text in old)
    restored = type(error)(message, hint=hint)
    restored.operation = error.operation
    return restored
