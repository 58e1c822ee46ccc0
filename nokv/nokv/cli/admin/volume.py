"""`nokv volume`: show the volume of a cluster, change its settings, and adopt a restored one."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_action, add_cluster, add_flag
from nokv.cli.connection import add_gone, add_node, own_cluster, set_for_operators, with_client
from nokv.errors import NotSupported, UsageError
from nokv.types.mount_caches import SetMountCaches
from nokv.types.reads import GetOrigin, OriginReply

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient


def add_volume(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv volume`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    show = add_action(actions, "show", "show the volume, and which backup it was restored from")
    add_flag(show, "--json", "accepted: it always prints JSON")
    add_cluster(show)
    add_node(show)
    show.set_defaults(run=with_client(_show))
    encrypt = add_action(actions, "encrypt", "name the KMS key with which S3 encrypts new objects")
    encrypt.add_argument(
        "key", nargs="?", default="", type=str.strip, metavar="KEY", help="its ARN, or its name"
    )
    add_flag(encrypt, "--default", "name no key, so that the bucket's default encryption applies")
    set_for_operators(encrypt, _encrypt)
    caches = add_action(
        actions,
        "caches",
        "set whether mounts without options cache metadata, locks and contents; the clocks of"
        " their machines must then run at the same speed, and never stop",
    )
    caches.add_argument("state", choices=("on", "off"), metavar="on|off", help="for later mounts")
    set_for_operators(caches, _set_caches)
    history = add_action(
        actions, "history", "set whether the volume keeps its states of the last day, for undoing"
    )
    history.add_argument(
        "state", choices=("on", "off"), metavar="on|off", help="off also ends all existing history"
    )
    set_for_operators(history, _set_history)
    adopt = add_action(
        actions,
        "adopt",
        "declare that the original of a restored volume is permanently gone, and start deleting "
        "objects that only the original needed",
    )
    set_for_operators(adopt, _adopt)
    add_gone(
        adopt,
        "the original, or another cluster that shares the bucket, once it is gone; may be repeated",
    )
    add_flag(
        adopt, "--abandon",
        "discard the backups that the original made after the restored one, and those of"
        " other restored clusters; also later changes in their continuous backups",
    )  # fmt: skip
    reclaim = add_action(
        actions,
        "reclaim",
        "take the volume back from a cluster that adopted it by mistake and is stopped permanently",
    )
    set_for_operators(reclaim, _reclaim)
    add_gone(
        reclaim,
        "the cluster that adopted it, and each one restored from its backups; may be repeated",
    )
    add_flag(reclaim, "--abandon", "discard the backups that those clusters made")


async def _show(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.versions.moments import keeps_history

    del options
    volume, origin = await fs.core.read_volume(), await fs.core.read(GetOrigin(), OriginReply)
    output.line(
        {
            "volume": volume.volume,
            "kind": volume.kind,
            "endpoint": volume.endpoint,
            "bucket": volume.bucket,
            "prefix": volume.prefix,
            "region": volume.region,
            "kms_key": volume.kms_key or "",
            "mount_caches": volume.mount_caches,
            "history": await keeps_history(fs.core),
            "owner_epoch": volume.owner_epoch,
            "restored": origin.restored,
            "adopted": origin.adopted,
            "restored_version": origin.version,
            "lineage": [list(link) for link in origin.lineage],
        }
    )
    return 0


async def _encrypt(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.buckets.encryption import set_kms_key

    if bool(options.key) == options.default:
        raise UsageError("give either KEY or --default")
    await set_kms_key(fs.core, options.key)
    how = f"the key {options.key}" if options.key else "the bucket's default encryption"
    print(f"new objects get {how}; existing ones remain as they are")
    return 0


async def _set_caches(fs: AsyncClient, options: argparse.Namespace) -> int:
    if not await fs.core.speaks(SetMountCaches.SINCE):
        raise NotSupported("this cluster is too old for that setting", hint="upgrade all nodes")
    await fs.core.propose(SetMountCaches(options.state == "on"), (), fs.core.config.deadline_s)
    print(f"caches are {options.state} for new mounts; running ones remain as they are")
    return 0


async def _set_history(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.versions.moments import set_history

    await set_history(fs.core, is_on=options.state == "on")
    print(f"history is {options.state}; nokv gc status shows what it retains")
    return 0


async def _adopt(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.backup.adopt_reclaim import adopt

    core, origin = fs.core, await fs.core.read(GetOrigin(), OriginReply)
    if origin.restored and not origin.adopted:
        _confirm(origin.lineage[-1][0], options.gone)
    store, own = await core.object_store(), await own_cluster(core, options)
    gone = await adopt(
        core, store, own, options.gone, abandon=options.abandon, timeout_s=options.timeout
    )
    if gone:
        print(f"declared as gone: cluster {', '.join(gone)}")
        output.note(
            "if this store is a copy, this does not stop the original, which still accepts writes",
            "stop it yourself, and also any mirror that writes to this store",
        )
    print("the volume belongs only to this cluster now; garbage collection starts")
    return 0


def _confirm(original: str, gone: list[str]) -> None:
    """Let the operator declare the original gone, by its id. Raises UsageError."""
    if original in gone:
        return
    print(f"The original is cluster {original}. Stop it first.")
    print("If it runs, it accepts writes for up to a minute more, which this volume will not have.")
    print("If this store is a copy, adopting does not stop the original at all.")
    if sys.stdin.isatty():
        gone.append(input("If it is permanently gone, type its id: ").strip())
    if original not in gone:
        message = f"cluster {original} was not declared gone, and nothing was changed"
        raise UsageError(message, hint=f"if it is permanently gone: add --gone {original}")


async def _reclaim(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.backup.adopt_reclaim import reclaim
    from nokv.backup.lost_clusters import RECLAIM_S
    from nokv.client.cluster.continuous_backup import read_switch, set_switch

    core = fs.core
    store, own = await core.object_store(), await own_cluster(core, options)
    by = await reclaim(store, core.volume.volume, own, options.gone, abandon=options.abandon)
    if (await read_switch(core)).is_on:  # that cluster may have deleted this one's stream
        await set_switch(core, is_on=True)
    print(f"the volume belongs to this cluster again; cluster {by} is declared as gone")
    print(f"its nodes find that out within {RECLAIM_S:g} s, and refuse requests until then")
    print("to find objects that it deleted: nokv fsck --deep")
    return 0
