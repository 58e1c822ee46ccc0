"""Files that consist of foreign objects, and the sources of those objects."""

from __future__ import annotations

import re

from nokv.errors import FileTooLarge, InvalidArgument, NotFound, ResultTooLarge, TooLarge
from nokv.types.commands import Publish, PublishMode
from nokv.types.limits import (
    BULK_NAMES_MAX,
    CHUNK_BYTES,
    IMPORT_BYTES_MAX,
    KEY_BYTES_MAX,
    NAME_BYTES_MAX,
    SOURCES_MAX,
    UINT63_MAX,
)
from nokv.types.results import Done
from nokv.types.sources import (
    AddSource,
    ForeignObject,
    Import,
    ImportedFile,
    Place,
    RemoveSource,
    Source,
)
from nokv_model.core import access
from nokv_model.core.body import Run
from nokv_model.core.step import Step
from nokv_model.ops import publishing

ETAG_CHARACTERS_MAX = 256
VERSION_CHARACTERS_MAX = 1024
CHUNK_COST_BYTES = 100


def _require(condition: object, message: str) -> None:
    if not condition:
        raise InvalidArgument(message)


def _key(op: Import, file: ImportedFile) -> str:
    return f"{op.directory}/{file.name}" if op.directory else file.name


def _is_key(key: str) -> bool:
    names = key.encode().split(b"/")
    return (
        len(key.encode()) <= KEY_BYTES_MAX
        and not any(one < " " or one == "\x7f" for one in key)
        and all(name not in {b"", b".", b".."} and len(name) <= NAME_BYTES_MAX for name in names)
    )


def _is_visible(text: str) -> bool:
    return all("!" <= one <= "~" for one in text)


def check_import(op: Import) -> None:
    """Check the arguments of an Import."""
    access.check_at(op.parent)
    _require(0 <= op.source <= UINT63_MAX, "a source out of range")
    _require(0 <= op.mode <= 0o7777 and 0 <= op.umask <= 0o777, "a mode or umask out of range")
    _require(op.files, "no files")
    if len(op.files) > BULK_NAMES_MAX:
        message = "too many files"
        raise TooLarge(message)
    names = [file.name.encode() for file in op.files]
    _require(names == sorted(set(names)), "names that do not ascend")
    cost = 0
    for file in op.files:
        key, etag, version = _key(op, file), file.etag, file.version
        _require("/" not in file.name and _is_key(key), "a key that is no path")
        _require(1 <= len(etag) <= ETAG_CHARACTERS_MAX and '"' not in etag, "no ETag")
        _require(len(version) <= VERSION_CHARACTERS_MAX, "a version id over the limit")
        _require(_is_visible(etag + version), "a character that is not visible")
        _require(file.size >= 0 and 0 <= file.mtime_ns <= UINT63_MAX, "a size or time out of range")
        chunks = -(-file.size // CHUNK_BYTES)
        cost += chunks * (CHUNK_COST_BYTES + len((key + etag + version).encode()))
    if cost > IMPORT_BYTES_MAX:
        message = "too many chunks"
        raise FileTooLarge(message)


def import_files(step: Step, op: Import) -> Done:
    """Publish each file as a REPLACE does, with a foreign extent for each chunk."""
    parent = step.resolver.parent(op.parent)
    for file in op.files:
        found = ForeignObject(op.source, _key(op, file), file.size, file.etag, file.version)
        content = tuple(
            Run(start, min(CHUNK_BYTES, file.size - start), None, start, b"", foreign=found)
            for start in range(0, file.size, CHUNK_BYTES)
        )
        replacing = Publish(
            op.parent,
            file.name.encode(),
            PublishMode.REPLACE,
            op.mode,
            file.size,
            0,
            (),
            mtime_ns=file.mtime_ns,
            umask=op.umask,
        )
        publishing.publish_foreign(step, replacing, parent, found, content)
    return Done()


# ---------------------------------------------------------------- sources


def check_source(source: Source) -> None:
    """Check the arguments of an AddSource."""
    _require(re.fullmatch(r"(https?://[^\s@?#/]+[^\s@?#]*)?", source.endpoint), "no endpoint")
    _require(re.fullmatch(r"[\w.-]{1,255}", source.bucket, re.ASCII), "no bucket")
    _require(not source.prefix or _is_key(source.prefix), "no prefix")
    _require(_is_visible(source.region + source.profile), "no region, or no profile")
    _require(not (source.profile and source.anonymous), "a profile for unsigned requests")


def add_source(step: Step, op: AddSource) -> Done:
    """Store a source, or replace the one at the same place."""
    state, place = step.state, op.source.place
    _require(not step.forest.shard, "a command for shard 0")
    if state.volume is not None and (own := state.volume.volume).kind == "s3":
        is_own = place.overlaps(Place(own.endpoint, own.bucket, own.prefix.strip("/")))
        _require(not is_own, "the volume's own objects")
    if place.number not in state.sources and len(state.sources) >= SOURCES_MAX:
        message = "too many sources"
        raise ResultTooLarge(message)
    state.sources[place.number] = op.source
    return Done()


def remove_source(step: Step, op: RemoveSource) -> Done:
    """Delete a source, even if files use it."""
    if step.state.sources.pop(op.source, None) is None:
        message = "no such source"
        raise NotFound(message)
    return Done()
