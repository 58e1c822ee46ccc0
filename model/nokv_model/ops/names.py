"""Operations on names: create, link, remove and rename."""

from __future__ import annotations

from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    IsADirectory,
    LinkLimit,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotPermitted,
)
from nokv.types.commands import (
    BulkCreate,
    Create,
    Link,
    Mkdir,
    Mknod,
    RemoveTree,
    Rename,
    RenameFlag,
    Rmdir,
    Symlink,
    Unlink,
)
from nokv.types.events import EventKind
from nokv.types.formats import REMOVAL_TIME_FORMAT, RENAME_NESTING_FORMAT
from nokv.types.limits import LINK_MAX
from nokv.types.results import Done, Made, MadeMany
from nokv.types.values import At, FileType, InodeFlag
from nokv_model.core import access
from nokv_model.core.access import FROZEN, W, X
from nokv_model.core.step import Step
from nokv_model.core.tree import ROOT, Inode, file_type
from nokv_model.ops.arguments import DEVICES

# ---------------------------------------------------------------- making


def make_name(step: Step, at: At, name: bytes, mode: int, umask: int = 0) -> Inode:
    """Create an inode under a free name; `mode` includes the type bits."""
    parent = step.resolver.parent(at)
    access.require_makeable(step.caller, parent, name, step.state.format)
    inode = step.make(mode, parent, umask=umask)
    step.attach(parent, name, inode)
    return inode


def _made(step: Step, name: bytes, inode: Inode) -> Made:
    parent = step.forest.inodes[step.forest.parent(inode) or inode.key]
    step.event(EventKind.CREATE, inode, (parent, name))
    return Made(step.forest.attr(inode))


def mkdir(step: Step, op: Mkdir) -> Made:
    """mkdirat(2)."""
    inode = make_name(step, op.parent, op.name, FileType.DIRECTORY << 12 | op.mode, op.umask)
    return _made(step, op.name, inode)


def create(step: Step, op: Create) -> Made:
    """Create an empty regular file."""
    mode = FileType.REGULAR << 12 | op.mode
    inode = make_name(step, op.parent, op.name, mode, op.umask)
    return _made(step, op.name, inode)


def bulk_create(step: Step, op: BulkCreate) -> MadeMany:
    """Create empty regular files with consecutive inode numbers."""
    parent = step.resolver.parent(op.parent)
    access.require(step.caller, parent, X)
    if set(op.names) & set(parent.entries):
        message = "a name is taken"
        raise AlreadyExists(message)
    access.require_writable_parent(step.caller, parent, step.state.format)
    made = []
    for name in op.names:
        made.append(step.make(FileType.REGULAR << 12 | op.mode, parent, umask=op.umask))
        step.attach(parent, name, made[-1])
    step.event(EventKind.CREATE, made[0], (parent, b""), names=op.names)
    return MadeMany(made[0].number, len(made))


def mknod(step: Step, op: Mknod) -> Made:
    """Create a special file, or an empty regular one (mknod(2))."""
    devices = file_type(op.mode) in DEVICES
    parent = step.resolver.parent(op.parent)
    access.require_makeable(step.caller, parent, op.name, step.state.format)
    if devices and not access.is_root(step.caller):
        message = "devices are root's to make"
        raise NotPermitted(message)
    inode = make_name(step, op.parent, op.name, op.mode, op.umask)
    inode.rdev = op.rdev if devices else 0
    return _made(step, op.name, inode)


def symlink(step: Step, op: Symlink) -> Made:
    """symlinkat(2)."""
    inode = make_name(step, op.parent, op.name, FileType.SYMLINK << 12 | 0o777)
    inode.target, inode.size = op.target, len(op.target)
    return _made(step, op.name, inode)


def link(step: Step, op: Link) -> Made:
    """linkat(2)."""
    source = step.resolver.resolve(op.source)
    parent = step.resolver.parent(op.parent)
    access.require(step.caller, parent, X)
    if op.name in parent.entries:
        message = "the name is taken"
        raise AlreadyExists(message)
    access.require_same_tree(step.forest, source, parent)
    access.require_depth(step.forest, step.forest.inodes[step.forest.parent(source) or source.key])
    access.require_changeable(step.caller, parent, step.state.format)
    access.require_flags_clear(parent, InodeFlag.IMMUTABLE)
    access.require_flags_clear(source, FROZEN)
    if source.is_directory:
        message = "a directory has one name"
        raise NotPermitted(message)
    if len(source.names) >= LINK_MAX:
        message = "the file has too many names"
        raise LinkLimit(message)
    step.attach(parent, op.name, source)
    step.state.linked.add(source.number)
    step.touch(source)
    step.event(EventKind.LINK, source, (parent, op.name))
    return Made(step.forest.attr(source))


# ---------------------------------------------------------------- removing


def unlink(step: Step, op: Unlink) -> Done:
    """unlinkat(2) of a name that is not a directory."""
    parent, inode = _deletable(step, op)
    if inode.is_directory:
        message = "it is a directory"
        raise IsADirectory(message)
    return _removed(step, parent, op.name, inode)


def rmdir(step: Step, op: Rmdir) -> Done:
    """unlinkat(2) of an empty directory."""
    parent, inode = _deletable(step, op)
    if not inode.is_directory:
        message = "it is not a directory"
        raise NotADirectory(message)
    if inode.entries:
        message = "the directory has entries"
        raise NotEmpty(message)
    return _removed(step, parent, op.name, inode)


def remove_tree(step: Step, op: RemoveTree) -> Done:
    """Remove a directory and everything below it."""
    parent, inode = _deletable(step, op)
    if not inode.is_directory:
        message = "it is not a directory"
        raise NotADirectory(message)
    if step.caller.uid not in {0, inode.uid, inode.maker}:
        message = "the directory is another's"
        raise NotPermitted(message)
    if inode.view == parent.view or not _has_private_copies(step, parent):
        step.require_no_flags_below(inode)
    return _removed(step, parent, op.name, inode)


def _has_private_copies(step: Step, directory: Inode) -> bool:
    """Return whether a directory is `/.nokv/run-UID`, and belongs to that user."""
    above = step.forest.parent(directory)
    if above is None:
        return False
    parent = step.forest.inodes[above]
    is_named = parent.entries.get(b"run-%d" % directory.uid) == directory.key
    return is_named and _is_reserved(step, parent)


def _is_reserved(step: Step, directory: Inode) -> bool:
    if step.forest.shard:
        return (directory.uid, directory.mode & 0o7777) == (0, 0o1777)
    return directory.key == step.forest.inodes[ROOT].entries.get(b".nokv")


def _check_arrival(step: Step, moved: Inode, parent: Inode, name: bytes) -> None:
    """Refuse to move flagged inodes to where private copies are."""
    becomes_it = name == b"run-%d" % moved.uid and _is_reserved(step, parent)
    if becomes_it or _has_private_copies(step, parent):
        step.require_no_flags_below(moved)


def _deletable(step: Step, op: Unlink | Rmdir | RemoveTree) -> tuple[Inode, Inode]:
    parent = step.resolver.parent(op.parent)
    return parent, access.require_deletable(
        step.forest, step.caller, parent, op.name, step.state.format, by_maker=True
    )


def _removed(step: Step, parent: Inode, name: bytes, inode: Inode) -> Done:
    step.remove(parent, name)
    step.event(EventKind.REMOVE, inode, (parent, name))
    return _timed(step)


def _timed(step: Step) -> Done:
    """Return the result of a command that removed or moved a name."""
    return Done(step.wall_ns if step.state.format >= REMOVAL_TIME_FORMAT else 0)


# ---------------------------------------------------------------- renaming


def rename(step: Step, op: Rename) -> Done:
    """renameat2(2)."""
    exchange = op.flags == RenameFlag.EXCHANGE
    source_parent = step.resolver.parent(op.source)
    target_parent = step.resolver.parent(op.target)
    for parent in (source_parent, target_parent):
        access.require_depth(step.forest, parent)
    if step.state.format >= RENAME_NESTING_FORMAT:
        _check_nesting(step, op, source_parent, target_parent)
    access.require_same_tree(step.forest, source_parent, target_parent)
    access.require(step.caller, source_parent, X)
    access.require(step.caller, target_parent, X)
    source, target = _renamed(step, op, source_parent, target_parent)
    if source is target:
        return Done()
    _check_loop(step, source, target, source_parent, target_parent, exchange=exchange)
    _check_rename(step, source, target, source_parent, target_parent, exchange=exchange)
    _check_arrival(step, source, target_parent, op.target_name)
    if target is not None and exchange:
        _check_arrival(step, target, source_parent, op.source_name)
    step.forest.detach(source_parent, op.source_name)
    if target is not None and exchange:
        step.forest.detach(target_parent, op.target_name)
        step.attach(source_parent, op.source_name, target)
        step.touch(target)
    elif target is not None:
        step.remove(target_parent, op.target_name)
    step.attach(target_parent, op.target_name, source)
    step.touch(source)
    step.touch(source_parent, modified=True)
    step.event(
        EventKind.EXCHANGE if exchange else EventKind.RENAME,
        source,
        (source_parent, op.source_name),
        (target_parent, op.target_name),
        other=target if exchange else None,
    )
    return _timed(step)


def _renamed(
    step: Step, op: Rename, source_parent: Inode, target_parent: Inode
) -> tuple[Inode, Inode | None]:
    """Return the inodes of both names; None if the target name is free."""
    if op.source_name not in source_parent.entries:
        message = "no such source"
        raise NotFound(message)
    source = step.forest.inodes[source_parent.entries[op.source_name]]
    if op.target_name not in target_parent.entries:
        if op.flags == RenameFlag.EXCHANGE:
            message = "no such target"
            raise NotFound(message)
        return source, None
    if op.flags == RenameFlag.NOREPLACE:
        message = "the target name is taken"
        raise AlreadyExists(message)
    return source, step.forest.inodes[target_parent.entries[op.target_name]]


def _check_nesting(step: Step, op: Rename, source_parent: Inode, target_parent: Inode) -> None:
    """Refuse to move a directory below itself, if the two parents are in different trees."""
    forest = step.forest
    if forest.top(source_parent) is forest.top(target_parent):
        return
    access.require(step.caller, source_parent, X)
    access.require(step.caller, target_parent, X)
    source = source_parent.entries.get(op.source_name)
    if source is None:
        return
    if source in forest.all_ancestors(target_parent):
        message = "a directory cannot move into itself"
        raise InvalidArgument(message)
    if target_parent.entries.get(op.target_name) in forest.all_ancestors(source_parent):
        error = InvalidArgument if op.flags == RenameFlag.EXCHANGE else NotEmpty
        message = "the target holds the source"
        raise error(message)


def _check_loop(
    step: Step,
    source: Inode,
    target: Inode | None,
    source_parent: Inode,
    target_parent: Inode,
    *,
    exchange: bool,
) -> None:
    """Refuse to move a directory below itself."""
    if step.forest.below(source, target_parent):
        message = "a directory cannot move into itself"
        raise InvalidArgument(message)
    if target is not None and step.forest.below(target, source_parent):
        if exchange:
            message = "a directory cannot move into itself"
            raise InvalidArgument(message)
        message = "the target holds the source"
        raise NotEmpty(message)


def _check_rename(
    step: Step,
    source: Inode,
    target: Inode | None,
    source_parent: Inode,
    target_parent: Inode,
    *,
    exchange: bool,
) -> None:
    """Check permissions, then types, then the directories that get another parent."""
    access.require_deletable_entry(step.caller, source_parent, source, step.state.format)
    if target is None:
        access.require_writable_parent(step.caller, target_parent, step.state.format)
    else:
        access.require_deletable_entry(step.caller, target_parent, target, step.state.format)
    if target is not None and not exchange:
        if source.is_directory and not target.is_directory:
            message = "a directory replaces only a directory"
            raise NotADirectory(message)
        if target.is_directory and not source.is_directory:
            message = "a file does not replace a directory"
            raise IsADirectory(message)
        if target.entries:
            message = "the target has entries"
            raise NotEmpty(message)
    if source_parent is not target_parent:
        for moved in (source, target if exchange else None):
            if moved is not None and moved.is_directory:
                access.require(step.caller, moved, W)
