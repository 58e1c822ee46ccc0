"""Quotas, schedules, scopes and clones on any directory."""

from __future__ import annotations

from tests.merging.trees import Tree, parent
from tests.unit.client import loopback

from nokv.client import AsyncClient
from nokv.types.copies import GetQuota
from nokv.types.values import At

KINDS = "quota", "schedule", "scope", "clone"
ROOMY = 10_000
"""These quotas refuse nothing. `World.quotas` has those that do."""

Found = set[tuple[str, str]]
"""(path, kind)."""


class Settings:
    def __init__(self, cluster: loopback.Cluster, fs: AsyncClient, scratch: str) -> None:
        self._cluster, self._fs, self._scratch = cluster, fs, scratch
        self._origins: set[tuple[int, int]] = set()
        self.scheduled: set[tuple[int, int]] = set()
        """The directories on which the schedules were set, without their restored copies."""

    async def attach(self, kind: str, path: str) -> None:
        fs, name = self._fs, f"{kind}-{self._cluster.machine.version}"
        attr = await fs.stat(path)
        match kind:
            case "quota":
                await fs.set_quota(path, entries=ROOMY)
            case "schedule":
                await fs.schedules.set(path, daily=1)
                self.scheduled.add((attr.view, attr.inode))
            case "scope" if attr.view != (await fs.stat(parent(path))).view:
                await fs.tokens.create(name, read=path, user=1000, expires_s=None)
            case "clone":
                await fs.clone(path, f"{self._scratch}/{name}", keep_base=True)
                self._origins.add((attr.view, attr.inode))

    async def find(self, tree: Tree) -> Found:
        """Ask the cluster what is attached to the directories of a tree."""
        schedules = {(one.view, one.inode) for one in await self._fs.schedules.list()}
        scopes = {scope.place for one in await self._fs.tokens.list() for scope in one.scopes}
        found: Found = set()
        for path, thing in tree.items():
            if thing.is_dir:
                quota = self._cluster.machine.read(loopback.ROOT, GetQuota(At(*thing[:2])))[1]
                has = {
                    "quota": quota.entries_max == ROOMY,
                    "schedule": thing[:2] in schedules,
                    "scope": path in scopes,
                    "clone": thing[:2] in self._origins,
                }
                found |= {(path, kind) for kind in has if has[kind]}
        return found


def assert_kept(before: Found, after: Found) -> None:
    lost = sorted(before - after)
    assert not lost, ", ".join(f"{path} has lost its {kind}" for path, kind in lost)
