"""`nokv backup`: create, list, verify and delete backups, and restore one as a new cluster."""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec import to_builtins
from msgspec.structs import replace

from nokv.cli import output
from nokv.cli.admin.continuous import add_actions
from nokv.cli.admin.restore_options import (
    add_restore_options,
    add_until,
    choices_of,
    print_replayed,
)
from nokv.cli.admin.up_down import add_kms_key, add_store, parse_store
from nokv.cli.arguments import add_action, add_cluster, add_flag, duration_ns
from nokv.cli.connection import (
    add_gone,
    add_node,
    find_cluster,
    found_token,
    own_cluster,
    set_for_operators,
    with_client,
)
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import BackupDamaged, BackupGone, ConfigError, NokvError, ObjectMissing, UsageError
from nokv.types.reads import BackupRow, BackupsReply, ListBackups
from nokv.types.streams import NEWEST

if TYPE_CHECKING:
    from nokv.admin.missing_objects import Missing
    from nokv.backup.format import Manifest
    from nokv.client.fs import AsyncClient
    from nokv.local.folder import Store
    from nokv.objects.interface import ObjectStore
    from nokv.types.sources import Source

OF_A_COPY: Final = "of a restored cluster that has not adopted the volume"


def add_backup(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv backup`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    add_actions(actions)
    create = add_action(
        actions,
        "create",
        "create a named backup of the metadata, and retain the objects that it needs",
    )
    set_for_operators(create, _create)
    create.add_argument(
        "--to", default="bucket", metavar="PLACE",
        help="file:PATH, or bucket for the volume's own bucket (default: bucket)",
    )  # fmt: skip
    create.add_argument(
        "--name", default="", metavar="NAME", help="the backup's name (default: the present time)"
    )
    create.add_argument(
        "--ttl", "--retention", type=duration_ns, default=duration_ns("30d"), metavar="TIME",
        help="how long to keep the backup and the objects it needs: 12h, 30d (default: 30d)",
    )  # fmt: skip
    add_flag(create, "--json", "print one JSON object")
    listing = add_action(
        actions,
        "list",
        "list the backups of a cluster, or with --store the complete ones in a bucket",
    )
    add_store(listing)
    add_cluster(listing)
    add_node(listing)
    add_flag(listing, "--json", "print one JSON object per line")
    listing.set_defaults(run=_run_list)
    verify = add_action(
        actions, "verify", "verify the checksums of a backup, and look for its objects"
    )
    _add_source(verify)
    add_until(verify)
    add_cluster(verify)
    add_node(verify)
    add_flag(verify, "--json", "print one JSON object")
    verify.set_defaults(run=_verify)
    delete = add_action(
        actions, "delete", "delete a named backup, and reclaim objects that only it needed"
    )
    set_for_operators(delete, _delete)
    delete.add_argument("name", metavar="NAME", help="a name that `nokv backup list` shows")
    add_gone(
        delete,
        "a cluster that was restored from this backup and is permanently gone; may be repeated",
    )
    add_flag(delete, "--abandon", "with --gone: discard the backups that those clusters made")
    restore = add_action(actions, "restore", "create a new cluster from a backup")
    _add_source(restore)
    add_kms_key(restore)
    add_restore_options(restore)
    restore.add_argument(
        "--survivor", type=Path, metavar="DIR",
        help="add the changes that bucket:latest lacks from the data directory of a stopped node,"
        " which remains unchanged",
    )  # fmt: skip
    restore.add_argument(
        "--config", type=Path, required=True, metavar="FILE",
        help="settings of the new cluster's first node, whose data directory is created",
    )  # fmt: skip
    restore.add_argument(
        "--node", type=int, default=1, metavar="NUMBER", help="the number of that node (default: 1)"
    )
    where = "(default: from its settings)"
    restore.add_argument(
        "--peer", default="", metavar="ADDRESS", help=f"its address for other members {where}"
    )
    restore.add_argument(
        "--rpc", default="", metavar="ADDRESS", help=f"its address for clients {where}"
    )
    restore.add_argument(
        "--join-file", type=Path, metavar="FILE", help="write the file with which other nodes join"
    )
    restore.add_argument(
        "--silence", type=duration_ns, default=duration_ns("30s"), metavar="TIME",
        help="wait this long before serving, or as long as the sessions in the backup can live if"
        " that is longer (default: 30s)",
    )  # fmt: skip
    add_flag(
        restore, "--unheld",
        "restore even if the original cluster does not keep the backup; only if that"
        " cluster is permanently gone",
    )  # fmt: skip
    add_flag(restore, "--json", "print one JSON object")
    restore.set_defaults(run=lambda options: asyncio.run(_restore(options)))


def _add_source(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "source",
        metavar="SOURCE",
        help="a backup's name, NAME/CLUSTER, file:PATH, or bucket:latest for the continuous backup",
    )
    add_store(parser)


async def _create(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.backup.create import create_backup

    core = fs.core
    path = _file_of(options.to)
    if path is None and options.to != "bucket":
        raise UsageError(f"invalid place: {options.to}", hint="write file:PATH or bucket")
    name = options.name or time.strftime("%Y-%m-%dT%H-%M-%SZ", time.gmtime())
    store, sources = await core.object_store(), await core.sources()
    try:
        with output.status():
            manifest = await create_backup(core, store, name=name, keep_ns=options.ttl, to=path)
    except OSError as error:
        if not isinstance(error, NokvError):  # also of the temporary file
            error.filename = path
        raise
    if options.json:
        output.line(_fields(manifest) | {"uncovered_sources": _urls(sources)})
    else:
        size = output.size(manifest.size_bytes)
        print(f"backup {name} at version {manifest.head.version}, {size}, in {manifest.where}")
        if path:
            output.note("the file has only metadata: file contents remain in the object store")
        _note_sources(sources)
    return 0


def _urls(sources: Iterable[Source]) -> list[str]:
    return sorted(one.url for one in sources)


def _note_sources(sources: Iterable[Source]) -> None:
    if urls := ", ".join(_urls(sources)):
        text = f"the backup does not cover the objects that were imported from {urls}"
        output.note(text, "store them in the volume with nokv import --copy, then back up again")


def _fields(manifest: Manifest) -> dict[str, Any]:
    head = manifest.head
    return {
        "name": head.name,
        "backup": head.backup,
        "cluster": head.cluster,
        "version": head.version,
        "created_ns": head.created_ns,
        "size_bytes": manifest.size_bytes,
        "where": manifest.where,
        "digest": manifest.digest,
    }


def _run_list(options: argparse.Namespace) -> int:
    _check_endpoint(options)
    return asyncio.run(_list_stored(options)) if options.store else with_client(_list)(options)


async def _list_stored(options: argparse.Namespace) -> int:
    """List the backups in a bucket, oldest first, for an operator whose cluster is lost."""
    from nokv.backup.continuous.catalog import restorable
    from nokv.backup.lost_clusters import unadopted
    from nokv.backup.manage import manifests

    store = await _store_of(options)
    damaged: list[BackupDamaged] = []
    try:
        found = await manifests(store, on_damaged=damaged.append)
        if not (found or damaged):
            await _need_volume(store, options.store)
        owners, others = await restorable(store)
        for stream in () if options.json else owners + others:
            whose = f" ({OF_A_COPY})" if stream in others else ""
            output.note(f"there is a continuous backup: {stream.source}{whose}")
        volumes = {one.head.volume.volume for one in found}
        copies = {cluster for volume in volumes for cluster in await unadopted(store, volume)}
    finally:
        await store.close()
    for error in damaged:
        complain(error)
    for one in found:
        head = one.head
        if options.json:
            output.line(_fields(one) | {"unadopted": head.cluster in copies})
            continue
        age = output.duration(max(0, time.time_ns() - head.created_ns) / 1e9)
        what = f"{head.name}/{head.cluster}  version {head.version}"
        where = output.shown(one.where) + (f"  ({OF_A_COPY})" if head.cluster in copies else "")
        print(f"{what}  {output.size(one.size_bytes)}  {age} old  {where}")
    return EXIT_FAILED if damaged else 0


async def _need_volume(store: ObjectStore, name: str) -> None:
    """Raise ObjectMissing if a store has no volume, so that a typo is not "no backups"."""
    from nokv.objects.layout import VOLUME_OBJECT

    try:
        await store.get(VOLUME_OBJECT)
    except ObjectMissing:
        message = f"{name} has neither backups nor a volume"
        raise ObjectMissing(message, hint="check the bucket and the prefix") from None


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    reply = await fs.core.read(ListBackups(), BackupsReply)
    core = fs.core
    store = await core.object_store()
    for listed in reply.rows:
        state, row = await _examined(store, core.volume.volume, listed, reply.cluster_ns)
        if options.json:
            output.line(
                {
                    "name": row.name,
                    "backup": row.backup,
                    "cluster": row.cluster,
                    "state": state,
                    "version": row.version,
                    "created_ns": row.created_wall_ns,
                    "keep_s": max(0, row.until_cluster_ns - reply.cluster_ns) / 1e9,
                    "size_bytes": row.size_bytes,
                    "where": row.where,
                }
            )
            continue
        age_h = max(0, time.time_ns() - row.created_wall_ns) / 3.6e12
        size = output.size(row.size_bytes)
        what = f"{row.name}  {state}  version {row.version}"
        left_s = (row.until_cluster_ns - reply.cluster_ns) / 1e9
        left = f"  {output.duration(left_s)} left" if state == "complete" else ""
        print(f"{what}  {size}  {age_h:.1f} h old  {output.shown(row.where)}{left}")
    return 0


async def _examined(
    store: ObjectStore, volume: str, row: BackupRow, cluster_ns: int
) -> tuple[str, BackupRow]:
    """Return the state of a backup, and its row with the size from the manifest.

    A restored cluster has no size for its own backup, whose image was taken before it was complete.
    """
    from nokv.backup.manage import place_of_row, read_manifest

    if row.ended_cluster_ns:
        return "ending", row
    try:
        manifest = await read_manifest(store, place_of_row(volume, row))
    except BackupGone:
        return "incomplete", row
    except BackupDamaged:
        return "damaged", row
    if not row.complete:
        return "incomplete", row
    row = replace(row, size_bytes=manifest.size_bytes)
    return "expiring" if row.until_cluster_ns <= cluster_ns else "complete", row


async def _delete(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.backup.adopt_reclaim import end_backup

    core = fs.core
    rows = [
        one
        for one in (await fs.core.read(ListBackups(), BackupsReply)).rows
        if one.name == options.name
    ]
    if not rows:
        raise BackupGone(f"there is no backup {options.name}")
    own, store = await own_cluster(core, options), await core.object_store()
    whole = True
    for row in rows:
        whole &= await end_backup(
            core, store, own, row, options.gone, abandon=options.abandon, timeout_s=options.timeout
        )
        if row.where.startswith("file:"):
            print(f"delete its file yourself: {output.shown(row.where)}")
    left = "" if whole else "; some of its objects could not be deleted, the worker continues"
    print(f"backup {options.name} is deleted; its objects follow after the grace period{left}")
    return 0


def _file_of(text: str) -> Path | None:
    if not text.startswith("file:"):
        return None
    return Path(os.path.expanduser(text.removeprefix("file:"))).absolute()  # noqa: PTH111 - never raises


def _check_endpoint(options: argparse.Namespace) -> None:
    if not options.store and (options.endpoint or options.region):
        raise UsageError(
            "--endpoint and --region need --store", hint="add --store s3://bucket/prefix"
        )


def _store_named(options: argparse.Namespace) -> Store:
    return parse_store(options.store, options.endpoint, options.region)


async def _store_of(options: argparse.Namespace) -> ObjectStore:
    """Return the store that contains a backup: the given one, or that of the cluster's volume.

    Raises:
        UsageError: no store is given, and no cluster can be asked.
    """
    from nokv.objects.stores.open import as_reached, open_store

    if options.store:
        return open_store(_store_named(options))
    hint = "add --store s3://bucket/prefix or --store local:DIR, or write file:PATH for the name"
    message = f"cannot find backup {options.source}: no store is given"
    from nokv.client.cluster.core import ClientConfig
    from nokv.client.connect import connect

    try:
        cluster, _ = find_cluster(options)
    except ConfigError:
        raise UsageError(message, hint=f"{hint}; or a cluster: --cluster") from None
    config = ClientConfig(deadline_s=options.timeout)
    async with connect(cluster, config=config, token=found_token(options)) as fs:
        return open_store(as_reached(fs.volume))


async def _fetched(options: argparse.Namespace, scratch: Path) -> Path:
    """Return the backup as a local file."""
    from nokv.backup.manage import fetch, find_in_bucket
    from nokv.client.scratch import scratch_errors

    path = _file_of(options.source)
    if path is not None:
        return path
    store = await _store_of(options)
    try:
        manifest = await find_in_bucket(store, options.source)
        local = scratch / "backup"
        with scratch_errors("the backup"), local.open("wb") as stream:
            await fetch(store, manifest, stream)
    finally:
        await store.close()
    return local


def _verify(options: argparse.Namespace) -> int:
    from nokv.admin.named_backups import check_moment
    from nokv.backup.continuous.catalog import is_stream

    _check_endpoint(options)
    check_moment(options.source, options.until)
    return asyncio.run((_replayed if is_stream(options.source) else _verified)(options))


async def _replayed(options: argparse.Namespace) -> int:
    from nokv.admin.verify import describe_behind, describe_complete, describe_end, verify
    from nokv.backup.continuous.catalog import choose, restorable

    store = await _store_of(options)
    try:
        stream = await choose(store, options.source)
        for other in [] if "/" in options.source else (await restorable(store))[1]:
            text = f"this checks the original, cluster {stream.cluster}"
            output.warn(text, f"for the backup {OF_A_COPY}, name {other.source}")
        with tempfile.TemporaryDirectory() as scratch, output.status():
            found = await verify(store, stream, Path(scratch), options.until)
    except BackupDamaged as error:
        error.hint = (
            f"if its cluster runs, delete the damaged object, and let nokv backup status --wait"
            f" repair that; otherwise {error.hint}"
        )
        complain(error)
        return EXIT_FAILED
    finally:
        await store.close()
    for text in found.damaged:
        output.warn(text, "a restore of this moment does not need it")
    for text in describe_end(options.until, found.until_ns, found.end_ns):
        output.warn(text)
    if found.missing or found.behind:
        for text in (*map(describe_behind, found.behind), describe_complete(found.complete_ns)):
            output.warn(text)
    if options.json:
        fields = {"cluster": stream.cluster, "reached": to_builtins(found.reached)}
        fields |= _moment_fields(found.until_ns, found.complete_ns)
        missing = _missing_fields(found.missing, stream.volume.volume)
        output.line(fields | {"missing": missing, "uncovered_sources": _urls(found.sources)})
    else:
        print_replayed(found.reached, found.missing, stream.volume.volume, found.until_ns)
        _note_sources(found.sources)
    return EXIT_FAILED if found.missing or found.damaged or found.behind else 0


def _moment_fields(until_ns: int, complete_ns: int | None) -> dict[str, int | None]:
    moments = {"until_ns": until_ns, "complete_ns": complete_ns}
    return {name: one for name, one in moments.items() if one not in {None, NEWEST}}


def _missing_fields(missing: Iterable[Missing], volume: str) -> list[dict[str, Any]]:
    return [
        {"inode": one.inode, "chunk": one.chunk, "object": one.name(volume), "paths": one.paths}
        for one in missing
    ]


async def _verified(options: argparse.Namespace) -> int:
    from nokv.admin.verify import missing_in
    from nokv.backup.manage import verify_stream

    missing, has_store = [], options.store or _file_of(options.source) is None
    with tempfile.TemporaryDirectory() as scratch, output.status():
        try:
            path = await _fetched(options, Path(scratch))
            with path.open("rb") as stream:
                head, records, sources = verify_stream(stream, options.source)
        except BackupDamaged as error:
            complain(error)
            return EXIT_FAILED
        except FileNotFoundError as error:
            raise BackupGone(f"{options.source}: {error.strerror}") from error
        if has_store:
            store = await _store_of(options)
            try:
                missing = await missing_in(store, path, Path(scratch))
            finally:
                await store.close()
    if options.json:
        fields = {"name": head.name, "backup": head.backup, "cluster": head.cluster}
        counts = {"version": head.version, "shards": len(head.images), "records": records}
        more = {"created_ns": head.created_ns, "uncovered_sources": _urls(sources)}
        lacks = {"missing": _missing_fields(missing, head.volume.volume)} if missing else {}
        output.line({**fields, **counts, **more, **lacks})
        return EXIT_FAILED if missing else 0
    if missing:
        print_replayed((), missing, head.volume.volume, NEWEST)
        return EXIT_FAILED
    shards = f"{len(head.images)} shards, " if head.shards else ""
    print(f"{head.name} is complete: {shards}version {head.version}, {records} records")
    if not has_store:
        output.note("this checks only its metadata", "to look for its objects too, add --store")
    _note_sources(sources)
    return 0


async def _restore(options: argparse.Namespace) -> int:
    from nokv.admin.named_backups import restore_named
    from nokv.admin.survivor import open_survivor
    from nokv.server.config import load
    from nokv.server.datadir import MemberAddress

    config = load(options.config, {})
    _check_endpoint(options)
    peer, rpc = options.peer or config.peer.address, options.rpc or config.rpc.address
    path, choices = options.survivor, choices_of(options)
    opened = open_survivor(path, accept_damage=choices.accept_damage) if path else nullcontext()
    with output.status(), opened as survivor:
        made = await restore_named(
            options.source,
            _store_named(options) if options.store else None,
            config,
            MemberAddress(options.node, peer, rpc),
            choices,
            silence_ns=options.silence,
            join_file=options.join_file,
            held=not options.unheld,
            survivor=survivor,
        )
    volume, sources = made.identity.cluster.volume.volume, made.sources
    for text in made.notes:
        output.warn(text)
    if options.json:
        output.line(
            {
                "cluster": made.identity.cluster.cluster,
                "version": made.version,
                "files": made.files,
                "silence_ns": made.silence_ns,
                "missing": _missing_fields(made.missing, volume),
                **({"reached": to_builtins(made.reached)} if made.reached else {}),
                **_moment_fields(made.until_ns, made.complete_ns),
                "uncovered_sources": _urls(sources),
            }
        )
    else:
        print(f"cluster {made.identity.cluster.cluster} has version {made.version} of the volume")
        print_replayed(made.reached, made.missing, volume, made.until_ns)
        if config.tls.enabled:
            print("its id is new, so it needs new certificates: nokv certs init")
        print(f"it serves {output.duration(made.silence_ns / 1e9)} after its start")
        stored = made.identity.cluster.volume
        if stored.kind == "local":
            print(f"its file contents are in {output.shown(stored.bucket)}: keep this directory")
        print("it deletes no objects until you run: nokv volume adopt")
        _note_sources(sources)
    if made.had_tokens and not (config.tls.enabled or config.auth.required):
        text = (
            "the original had access tokens, but this node gives all rights to clients without one"
        )
        output.warn(text, "use TLS; or at least set [auth] required = true before you start it")
    return 0 if made.is_complete else EXIT_FAILED
