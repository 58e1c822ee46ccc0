"""How empty nodes agree on the initial members of a cluster, through its bucket.

Each node writes `clusters/{cluster}/waiting-{number}.json` with the incarnation of its directory.
Once all have, the first node writes `founded-{digest}.json`, which lists them. A directory becomes
an initial member only if that record lists its incarnation, so no later disk ever does.

Not every store can refuse a second writer of a name. So each record has a name of its own and is
never deleted, and a node accepts one only while it is the only one. Then all nodes that accept a
record accept the same.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec

from nokv.backup.manage import names_of
from nokv.errors import ConfigError, ObjectMissing
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import CLUSTERS
from nokv.server.datadir import MemberAddress
from nokv.types.values import Volume

_FOUNDED: Final = "founded-"


class InitialMember(msgspec.Struct, frozen=True):
    """An empty data directory, and the member that it can become."""

    member: MemberAddress
    incarnation: int
    token_digest: str


class Founding(msgspec.Struct, frozen=True, kw_only=True):
    """The record of how a cluster began."""

    format: int = 1
    volume: Volume
    founders: tuple[InitialMember, ...]
    root_uid: int
    root_gid: int
    backup: str = ""
    """The backup that the only initial member restores; empty for a new volume."""


def digest_of(token: str) -> str:
    """Return a value with which nodes compare their tokens without revealing them."""
    return hashlib.sha256(f"nokv token {token}".encode()).hexdigest()[:32]


async def announce(store: ObjectStore, cluster: str, founder: InitialMember) -> None:
    """Record that a directory waits for the founding, instead of an earlier one at its place."""
    if await announced(store, cluster, [founder.member]) != [founder]:
        await store.put(_waiting(cluster, founder.member), msgspec.json.encode(founder))


async def announced(
    store: ObjectStore, cluster: str, members: Sequence[MemberAddress]
) -> list[InitialMember]:
    """Return the directories that were announced for these members, with the same addresses."""
    found = []
    for member in members:
        try:
            founder = await _read(store, _waiting(cluster, member), InitialMember)
        except ObjectMissing:
            continue
        if founder.member == member:
            found.append(founder)
    return found


async def record(store: ObjectStore, cluster: str, founding: Founding) -> None:
    """Store the record of a founding. It counts only if `foundings` then returns no other."""
    data = msgspec.json.encode(founding)
    digest = hashlib.sha256(data).hexdigest()[:32]
    await store.put(f"{CLUSTERS}{cluster}/{_FOUNDED}{digest}.json", data)


async def foundings(store: ObjectStore, cluster: str) -> list[Founding]:
    """Return the records of a cluster's founding. Raises ConfigError if one is damaged."""
    names = await names_of(store, f"{CLUSTERS}{cluster}/{_FOUNDED}")
    return [await _read(store, name, Founding) for name in names]


def _waiting(cluster: str, member: MemberAddress) -> str:
    return f"{CLUSTERS}{cluster}/waiting-{member.node}.json"


async def _read[T](store: ObjectStore, name: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(await store.get(name), type=kind)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        message = f"{name} in the store is damaged: {error}"
        raise ConfigError(message, hint="put an intact copy back") from None
