"""The reference model's answer to each call.

A change is translated from the call alone, not from the commands that the SDK has sent. So a
mistake of the SDK shows like one of a node.
"""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from nokv.errors import BY_CODE, AlreadyExists, CrossesView, NokvError, NotFound
from nokv.types import commands as c
from nokv.types.copies import Copy, CopyMode
from nokv.types.reads import PRESENT, DirPage, GetAttr, Read, ReadDir
from nokv.types.values import At, Caller
from nokv.types.views import Clone, GetSnapshot, Rollback, SnapshotCreate, SnapshotDelete
from nokv_campaign.workloads.model import calls
from nokv_campaign.workloads.model.calls import DONE, Argument, absolute
from nokv_model.core.sessions import Results, Session
from nokv_model.core.tree import Forest, Key
from nokv_model.model import Model

ROOT: Final = Caller()
SESSION: Final = 1
"""Sends the commands of trials. Real sessions have larger numbers."""


class Namespace(NamedTuple):
    """Everything that a change may affect. A tree maps each name to a value or another tree."""

    tree: Any
    snapshots: list[tuple[str, int, Any]]
    """The name, the end of the lease and the tree of each one."""
    generations: set[tuple[Key, int]]
    """Of all files, so that writing the same bytes again is a change. A trial has other ones."""


def object_text(shard: int, session: int, *numbers: int) -> str:
    """Return the name of an object without its volume and its leading zeros."""
    return "/".join([f"{shard:x}-{session:x}", *(f"{one:x}" for one in numbers)])


def listing(page: DirPage) -> dict[str, str]:
    """Return the inode and generation of each name, which expose a command that ran twice."""
    entries = page.entries
    return {one.name.decode(): f"{one.inode}.{one.attr.generation}" for one in entries if one.attr}


class Oracle:
    """Asks a model, without changing it."""

    def __init__(self, model: Model, top: Key) -> None:
        self._model = model
        self._top = top
        self._values: dict[bytes, str] = {}
        """By their SHA-256, which is all that the model knows of the bytes in objects."""

    def namespace(self, model: Model) -> Namespace:
        """Return what a model shows."""
        generations = set()

        def tree(forest: Forest, key: Key) -> object:
            inode = forest.inodes[key]
            if not inode.is_directory:
                generations.add((key, inode.generation))
                return self._value(inode.sha256)
            return {name.decode(): tree(forest, one) for name, one in sorted(inode.entries.items())}

        forest = model.state.forest
        snapshots = [
            ("rollback" if one.automatic else name, one.until_cluster_ns, tree(one.shown, one.root))
            for name, one in model.state.snapshots.items()
            if not one.is_over(model.cluster_ns)
        ]
        present = tree(forest, self._top) if self._top in forest.inodes else {}
        return Namespace(present, snapshots, generations)

    def objects(self) -> set[str]:
        """Return the objects that must exist."""
        state = self._model.state
        named = state.named_objects(self._model.cluster_ns)
        return {object_text(state.forest.shard, *one) for one in named}

    def answers(self, argument: Argument) -> list[Any]:
        """Return the right answers to a call. A refusal may have two reasons."""
        if argument[0] not in calls.CHANGES:
            try:
                return [self._observe(argument)]
            except NokvError as error:
                return [type(error).__name__]
        found, state, now_ns = [self.tried(argument)[0]], self._model.state, self._model.cluster_ns
        match argument:
            case "clone", _, _, snapshot if snapshot and not state.snapshot(snapshot, now_ns):
                found.append(NotFound.__name__)
            case "snapshot", name, _ if state.snapshot(name, now_ns):
                found.append(AlreadyExists.__name__)
        return found

    def tried(self, argument: Argument) -> tuple[str, Model]:
        """Return the answer to a change, and a copy of the model after it."""
        trial = self._model.copy()
        trial.results = Results()
        trial.state.sessions[SESSION] = Session(SESSION, b"", 0, 0, 0)

        def run(op: c.Op) -> Any:
            command = c.Command(c.COMMAND_FORMAT, SESSION, len(trial.results.kept) + 1, 0, ROOT, op)
            [result] = trial.apply(trial.wall_ns, trial.cluster_ns, [command])
            if result.code:
                raise BY_CODE[result.code]
            return result.value

        try:
            self._change(run, argument)
        except NokvError as error:
            return type(error).__name__, trial
        return DONE, trial

    def _change(self, run: Callable[[c.Op], Any], argument: Argument) -> None:
        place = self._place
        match argument:
            case "write", path, value, mode:
                run(self._write(*place(path), value, mode))
            case "publish", path, value, mode:
                stage = run(c.StageBegin(self._top[0], stat.S_IFDIR | 0o755)).attr
                root, files = At(stage.view, stage.inode), calls.files_of(value).items()
                writes = [self._write(root, name.encode(), one, "create") for name, one in files]
                swap = c.StageSwap(stage.view, stage.inode, *place(path), c.StageMode[mode.upper()])
                run(c.Atomic((*writes, swap)))
            case "rename", source, target:
                try:
                    run(c.Rename(*place(source), *place(target)))
                except CrossesView:  # Only files leave their directory, and the SDK copies them.
                    run(Copy(self._at(source), *place(target), CopyMode.REPLACE, 0o644))
                    run(c.Unlink(*place(source)))
            case "unlink", path:
                run(c.Unlink(*place(path)))
            case "remove", path:
                run(c.RemoveTree(*place(path)))
            case "snapshot", name, ttl_s:
                path = calls.directory_of(name)
                run(SnapshotCreate(self._at(path), name, absolute(path).encode(), ttl_s * 10**9))
            case "forget", name:
                run(SnapshotDelete(name))
            case "clone", source, target, snapshot:
                run(Clone(self._at(source), *place(target), snapshot))
            case "rollback", path, snapshot:
                run(Rollback(*place(path), snapshot, absolute(path).encode(), calls.KEEP_S * 10**9))

    def _write(self, parent: At, name: bytes, value: str, mode: str) -> c.Publish:
        body = calls.body_of(value)
        digest, kind = hashlib.sha256(body).digest(), c.PublishMode[mode.upper()]
        self._values[digest] = value
        return c.Publish(parent, name, kind, 0o644, len(body), 0, (), sha256=digest)

    def _observe(self, argument: Argument) -> object:
        match argument:
            case "read" | "open", path, _:
                return self._value(self._read(GetAttr(self._at(path))).attr.sha256)
            case "list", path:
                return listing(self._read(ReadDir(self._at(path), plus=True)))
            case ("tree",):
                return self._read_tree(At(*self._top), PRESENT)
            case "past", name:
                snapshot = self._read(GetSnapshot(name))
                return self._read_tree(At(snapshot.view, snapshot.inode), snapshot.version)
            case ("times",):
                kept = self._model.state.moment_copies()
                return [version for version, forest in kept if self._top in forest.inodes]
            case "history", version:
                return self._read_tree(At(*self._top), version)
            case _:
                return sorted(self.objects())

    def _read_tree(self, at: At, version: int) -> dict[str, object]:
        return {
            one.name.decode(): self._read_tree(At(one.view, one.inode), version)
            if stat.S_ISDIR(one.attr.mode)
            else self._value(one.attr.sha256)
            for one in self._read(ReadDir(at, plus=True, at_version=version)).entries
        }

    def _read(self, read: Read) -> Any:
        return self._model.read(ROOT, read)

    def _value(self, digest: bytes) -> str:
        return self._values.get(digest, "bytes that no call has written")

    def _at(self, path: str) -> At:
        return At(*self._top, tuple(filter(None, path.encode().split(b"/"))))

    def _place(self, path: str) -> tuple[At, bytes]:
        parent, _, name = path.rpartition("/")
        return self._at(parent), name.encode()
