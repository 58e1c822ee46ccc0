"""The verbs that change something: `write`, `edit`, `move`, `remove`, and `diff` and `undo`.

Each change names the generation that it is based on, by its citation. So of two agents that change
one file, one gets an error and reads again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Final

import msgspec

from nokv.agent import arguments, undo_records
from nokv.agent.citations import Citation, citation_of
from nokv.agent.context import Context
from nokv.agent.text import replace_diff
from nokv.agent.undo_records import Kind, Record
from nokv.client import AsyncClient
from nokv.client.inner import (
    checked,
    components,
    decode_name,
    expect,
    file_type,
    join,
    read_at,
    reserved,
    split,
    uploading,
)
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    CrossesView,
    DeadlineExceeded,
    FileTooLarge,
    GenerationMismatch,
    InvalidArgument,
    NokvError,
    NotADirectory,
    NotFound,
    NotSupported,
    OutcomeUnknown,
    PermissionDenied,
    Stale,
    Unavailable,
)
from nokv.types.commands import (
    Atomic,
    GenerationIs,
    InnerOp,
    PublishMode,
    Rename,
    RenameFlag,
    Unlink,
)
from nokv.types.copies import Copy, CopyMode
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import AtomicDone, Result
from nokv.types.shards import shard_of
from nokv.types.trash import RestoreTrash, Trash, Trashed
from nokv.types.values import At, Attr, FileType

TEXT_BYTES_MAX: Final = 16 * 1024 * 1024
"""Largest file that `edit` and `diff` read."""

FILE_MODE: Final = 0o644


class Changed(msgspec.Struct):
    """The answer of a change."""

    uri: str
    """Cites the file as it is now; the path of a directory, or of what was removed."""
    undo: int
    """The number of the change, for `undo` and `diff`."""


class Difference(msgspec.Struct):
    """The answer of `diff`."""

    diff: str


async def write(context: Context, wanted: arguments.Write) -> Changed:
    """Replace the contents of a file, or create it."""
    _need_whole(wanted.path)
    client, (path, generation) = context.client, _based_on(context, wanted.path)
    if wanted.path.endswith("/"):
        message = f"{wanted.path} ends with a slash, which names a directory"
        raise InvalidArgument(message, hint="add the name of the file")
    data = replace_diff.encoded(wanted.text)
    if generation and replace_diff.ESCAPE.search(data):  # `read` may have shown bytes like this
        home = await _at_home(client, path)
        await _look(home, path, generation, link_ok=False)
        with suppress(FileTooLarge, PermissionDenied):  # then the text is not a copy of the file
            data = replace_diff.as_in((await _text(home, _file(path)))[1], wanted.text)
    async with nullcontext(0) if generation else _new_parents(client, path) as made:
        return await _write(await _at_home(client, path), path, generation, data, made)


async def edit(context: Context, wanted: arguments.Edit) -> Changed:
    """Replace the only occurrence of a text in a file."""
    path, generation = _based_on(context, wanted.path)
    client = await _at_home(context.client, path)
    await _look(client, path, generation, missing_ok=False, link_ok=False)
    attr, data = await _text(client, _file(path))
    _need_generation(path, attr, generation)
    return await _write(
        client, path, generation, replace_diff.replace_once(data, wanted.old, wanted.new)
    )


async def move(context: Context, wanted: arguments.Move) -> Changed:
    """Rename a file or directory."""
    client, (path, generation) = context.client, _based_on(context, wanted.path)
    there = await _look(client, path, generation, missing_ok=False)
    to, _ = _based_on(context, wanted.to)
    if wanted.to.endswith("/") and there and file_type(there) != FileType.DIRECTORY:
        message = f"{wanted.to} ends with a slash, but must be the new path of the file"
        raise InvalidArgument(message, hint=f"move it to {wanted.to}{path.rpartition('/')[2]}")
    assert there is not None
    return await _move(await _at_home(client, path), path, there, to)


async def remove(context: Context, wanted: arguments.Remove) -> Changed:
    """Move a file, or a directory with its contents, to the trash."""
    _need_whole(wanted.path)
    path, generation = _based_on(context, wanted.path)
    return await _remove(await _at_home(context.client, path), path, generation)


async def undo(context: Context, wanted: arguments.Undo) -> Changed:
    """Undo a change, unless the file changed since. Later changes that were undone do not count.

    The answer's number undoes the undoing.
    """
    client, number = await on(context.client, shard_of(wanted.undo)), wanted.undo
    record = await undo_records.load(client, number)
    path = decode_name(record.path)
    parent, name = _split(path)
    if record.kind == Kind.REMOVE:
        attr = await _trashed(client, record.view, number + 1)
        origin = await undo_records.origin(client, attr.generation)
        restore = RestoreTrash(record.view, number + 1, parent, name)
        async with _new_parents(client, path) as made:
            new = Record(Kind.CREATE, record.path, origin, directory=_directory(attr), made=made)
            return await _change(
                client, path, attr.generation, (*undo_records.note(client, new), restore)
            )
    attr = await client.lstat(path)
    if record.directory and record.directory != _directory(attr):
        message = f"{path} is no longer the directory of change {number}"
        raise GenerationMismatch(message, hint="look for that directory, and move or remove it")
    generation = attr.generation
    origin = await undo_records.origin(client, generation)
    if origin != (number + 1 if record.generation < 0 else record.generation):
        message = f"{path} has changed since change {number}"
        hint = "undo your later changes first, newest first; or read the file and edit it"
        raise GenerationMismatch(message, hint=hint)
    if record.kind != Kind.WRITE:
        if record.kind == Kind.CREATE:
            changed = await _remove(client, path, generation)
        else:
            changed = await _move(client, path, attr, decode_name(record.was))
        await _remove_parents(client, path, record.made)
        return changed
    restored = Record(Kind.WRITE, record.path, record.before, before=origin)
    old, place = undo_records.new_name(), undo_records.place(client)
    ops = (
        RestoreTrash(await reserved.view_of(client.core), number, place, old),
        *undo_records.note(client, restored, _file(path)),
        Copy(undo_records.place(client, old), parent, name, CopyMode.REPLACE, FILE_MODE),
        Unlink(place, old),
    )
    return await _change(client, path, None, ops, based_on=generation)


async def diff(context: Context, wanted: arguments.Diff) -> Difference:
    """Compare a file as it is now with what it was before a change."""
    client, number = await on(context.client, shard_of(wanted.undo)), wanted.undo
    record = await undo_records.load(client, number)
    path, before, after = decode_name(record.path), b"", b""
    if record.kind == Kind.MOVE:
        return Difference(f"renamed from {decode_name(record.was)} to {path}\n")
    if record.kind == Kind.WRITE:
        _, before = await _text(client, await undo_records.stored(client, number))
    if record.kind == Kind.REMOVE:
        if file_type(await _trashed(client, record.view, number + 1)) != FileType.REGULAR:
            return Difference(f"removed {path}\n")
        _, before = await _text(client, undo_records.in_trash(record.view, number + 1))
    there = await _attr(client, path)
    if there is not None and file_type(there) == FileType.REGULAR:
        _, after = await _text(client, _file(path))
    return Difference(await asyncio.to_thread(replace_diff.unified, path, before, after))


# ---------------------------------------------------------------- changes


async def _write(
    client: AsyncClient, path: str, generation: int, data: bytes, made: int = 0
) -> Changed:
    there = await _look(client, path, generation, link_ok=False)
    if there is not None and file_type(there) != FileType.REGULAR:
        message = f"{path} is not a regular file"
        raise NotSupported(message, hint="write to another path")
    parent, name = _split(path)
    async with uploading(client.core, client.core.options) as upload:
        await upload.upload(data)
        if there is None:
            note = undo_records.note(client, Record(Kind.CREATE, _plain(path), made=made))
            mode, umask = PublishMode.CREATE, client.core.config.umask
            publish = upload.op(parent, name, mode, file_mode=FILE_MODE, umask=umask)
        else:
            before = await undo_records.origin(client, generation)
            note = undo_records.note(
                client, Record(Kind.WRITE, _plain(path), before=before), _file(path)
            )
            mode = PublishMode.REPLACE_GENERATION
            publish = upload.op(parent, name, mode, if_generation=generation)
        await reserved.prepare(client.core, undo_records.USE)
        result = await upload.publish(Atomic((*note, publish)))
        with _for_agents():
            return _changed(path, None, checked(result))


async def _move(client: AsyncClient, path: str, attr: Attr, to: str) -> Changed:
    await _need_one_shard(client, path, to)
    generation = attr.generation
    origin = await undo_records.origin(client, generation)
    rename = Rename(*_split(path), *_split(to), RenameFlag.NOREPLACE)
    async with _new_parents(client, to) as made:
        record = Record(
            Kind.MOVE, _plain(to), origin, _plain(path), directory=_directory(attr), made=made
        )
        ops = (*undo_records.note(client, record), rename)
        return await _change(client, path, generation, ops, based_on=generation, now=to)


async def _remove(client: AsyncClient, path: str, generation: int) -> Changed:
    await _look(client, path, generation, missing_ok=False)
    parent, name = _split(path)
    view = (await client.stat(join(parent.path))).view
    note = undo_records.note(client, Record(Kind.REMOVE, _plain(path), view=view))
    return await _change(client, path, 0, (*note, Trash(parent, name)), based_on=generation)


async def _change(
    client: AsyncClient,
    path: str,
    generation: int | None,
    ops: tuple[InnerOp, ...],
    *,
    based_on: int | None = None,
    now: str = "",
) -> Changed:
    """Apply a change with its record.

    Args:
        client: the client.
        path: the file or directory to change.
        generation: its generation afterwards; None: the change makes a new one.
        ops: the operations of the record, and of the change.
        based_on: the generation that it must have; None: it does not exist yet.
        now: its path afterwards, if that is another one.
    """
    await reserved.prepare(client.core, undo_records.USE)
    if based_on == 0 and await _shard(client, _file(path)) != client.core.shard:
        based_on = None  # a placed directory: the shard of its entry cannot look at it
    predicates = () if based_on is None else (GenerationIs(_file(path), based_on),)
    with _for_agents():
        result = await client.core.propose(Atomic(ops), predicates, client.core.config.deadline_s)
    return _changed(now or path, generation, result)


@contextmanager
def _for_agents() -> Iterator[None]:
    """Reword the errors of a change for a caller who knows nothing of its predicates."""
    try:
        yield
    except NokvError as error:
        if error.predicate is not None:
            error.message = f"the file changed meanwhile: {error.reason}"
        if isinstance(error, AlreadyExists):
            error.hint = "look at what is there; move or remove it if the change still fits"
        if isinstance(error, CrossesView):
            error.hint = "use nokv mv; or read it, write it at the new path, then remove it"
        raise


def _changed(path: str, generation: int | None, result: Result) -> Changed:
    values = expect(result.value, AtomicDone).values
    number = next(value.trash for value in values if isinstance(value, Trashed))
    # The operation after the record is the change itself, and its version the new generation.
    generation = number + 1 if generation is None else generation
    return Changed(str(Citation(path, generation)) if generation else path, number)


# ---------------------------------------------------------------- what is there


def _based_on(context: Context, text: str) -> tuple[str, int]:
    """Return the path and generation that an argument names; generation 0 for a plain path.

    Raises:
        InvalidArgument: the text is empty, which for other verbs means the topmost directory.
    """
    if not text:
        raise InvalidArgument("the path is empty", hint="name the file or directory to change")
    return context.path(text), citation_of(text).generation or 0


def _need_whole(text: str) -> None:
    """Raise InvalidArgument for a citation of lines, whose caller would lose all other lines."""
    cited = citation_of(text)
    if cited.first:
        message = f"{text} names lines, but the whole file would be changed"
        whole = Citation(cited.path, cited.generation)
        raise InvalidArgument(message, hint=f"change lines with edit; or name the file: {whole}")


@asynccontextmanager
async def _new_parents(client: AsyncClient, path: str) -> AsyncIterator[int]:
    """Create missing directories above a path and yield their number. A refusal removes them."""
    missing = 0
    above = _parents(client, path)
    while missing < len(above) and await _attr(client, above[missing]) is None:
        missing += 1
    try:
        if missing:
            await client.mkdir(above[0], parents=True, exist_ok=True)
        yield missing
    except DeadlineExceeded, OutcomeUnknown, Unavailable:  # the change may still be applied
        raise
    except NokvError:
        await _remove_parents(client, path, missing)
        raise


async def _remove_parents(client: AsyncClient, path: str, count: int) -> None:
    """Remove so many directories above a path, as far as they are empty."""
    for directory in _parents(client, path)[:count]:
        with suppress(NokvError):
            await client.rmdir(directory)


def _parents(client: AsyncClient, path: str) -> list[str]:
    """Return the directories between a path and the client's root, the nearest first."""
    above, top = split(path)[0], len(client.core.root)
    return [decode_name(join(above[:end])) for end in range(len(above), top, -1)]


def _directory(attr: Attr) -> int:
    """Return the inode of a directory; 0 for other files."""
    return attr.inode if file_type(attr) == FileType.DIRECTORY else 0


async def _look(
    client: AsyncClient,
    path: str,
    generation: int,
    *,
    missing_ok: bool = True,
    link_ok: bool = True,
) -> Attr | None:
    """Return the attributes of a path that still has a generation, or None if it is free."""
    attr = await _attr(client, path)
    # Reads follow a link, so its citation has the generation of the target.
    if attr is not None and file_type(attr) == FileType.SYMLINK and (generation or not link_ok):
        message = f"{path} is a symbolic link to {await client.readlink(path)}"
        hint = "read the target and pass its citation; to move or remove the link, pass its path"
        raise NotSupported(message, hint=hint)
    if attr is not None:
        _need_generation(path, attr, generation)
    elif generation or not missing_ok:
        message = f"{path} does not exist"
        raise NotFound(message, hint="list its directory: perhaps it was moved or removed")
    return attr


def _need_generation(path: str, attr: Attr, generation: int) -> None:
    if attr.generation == generation:
        return
    if not generation:
        message = f"{path} exists, and only its citation shows which contents you know"
        raise GenerationMismatch(message, hint="read it, and pass the uri in the answer as path")
    message = f"{path} has generation {attr.generation} now, and not {generation}"
    hint = "read it again, and pass the new citation if the change still fits"
    raise GenerationMismatch(message, hint=hint)


async def _at_home(client: AsyncClient, path: str) -> AsyncClient:
    """Return a client of the shard that has a path. It keeps the record of the change, too."""
    return await on(client, await _shard(client, _split(path)[0]))


async def _shard(client: AsyncClient, at: At) -> int:
    """Return the shard that has a place. The client then knows the way there."""
    core = client.core
    return (await core.shards.find(at))[0] if core.shard or core.router.sharded else 0


async def _need_one_shard(client: AsyncClient, path: str, to: str) -> None:
    """Raise CrossesShard if the directories of two paths are on different shards."""
    if await _shard(client, _split(path)[0]) != await _shard(client, _split(to)[0]):
        message = f"{path} cannot be moved to {to}, which is on another shard"
        raise CrossesShard(message, hint="read it, write it at the new path, then remove it")


async def on(client: AsyncClient, shard: int) -> AsyncClient:
    """Return a client of a shard, which takes the paths of the whole namespace.

    Raises:
        NotFound: the volume has no such shard.
    """
    if not shard:
        return client
    if shard not in {one.shard for one in (await client.core.shards.placed()).values()}:
        message = "there is no such change"
        raise NotFound(message, hint="use the number that the change returned")
    return AsyncClient(await client.core.shards.core(shard), client.core.options)


async def _attr(client: AsyncClient, path: str) -> Attr | None:
    try:
        return await client.lstat(path)
    except NotFound, NotADirectory:
        return None


async def _trashed(client: AsyncClient, view: int, number: int) -> Attr:
    """Return the attributes of what was removed."""
    try:
        return (
            await client.core.read(GetAttr(undo_records.in_trash(view, number)), AttrReply)
        ).attr
    except Stale:
        message = "the trash does not keep it any more"
        raise NotFound(message, hint="look for a snapshot: nokv snapshot list") from None


async def _text(client: AsyncClient, at: At) -> tuple[Attr, bytes]:
    """Return the attributes and contents of a file of at most TEXT_BYTES_MAX."""
    options = client.core.options
    attr, data = await read_at(client.core, options, at, 0, TEXT_BYTES_MAX + 1)
    if len(data) > TEXT_BYTES_MAX:
        message = f"the file has {attr.size} bytes; the limit is {TEXT_BYTES_MAX}"
        raise FileTooLarge(message, hint="change or compare it with a program, in a mount")
    return attr, data


def _file(path: str) -> At:
    return At(path=components(path), follow=False)


def _split(path: str) -> tuple[At, bytes]:
    parent, name = split(path)
    return At(path=parent), name


def _plain(path: str) -> bytes:
    parent, name = split(path)
    return join((*parent, name))
