"""What a node remembers about damage to one shard's state, in `damage.json` beside it."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

import msgspec

from nokv.errors import DataDirectoryError
from nokv.server.datadir import state_path, write_durably

log = logging.getLogger("nokv.damage")

NAME: Final = "damage.json"
REPEATED_NS: Final = 86_400 * 10**9
"""Damage so soon after a repair shows a bad machine, which another repair would only hide."""


class DamageRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The last damage. Times are in ns since 1970."""

    reason: str = ""
    found_ns: int = 0
    is_repeated: bool = False
    """Whether it was found within REPEATED_NS after a repair."""
    repaired_ns: int = 0
    """When an image replaced the state; 0 until then."""

    @property
    def damage(self) -> str:
        """What is wrong with the present state, or empty."""
        return "" if self.repaired_ns else self.reason

    def with_damage(self, reason: str, now_ns: int) -> DamageRecord:
        """Return the record after a finding. The first reason remains until the repair."""
        if self.damage:
            return self
        is_repeated = bool(self.repaired_ns) and now_ns - self.repaired_ns < REPEATED_NS
        return DamageRecord(reason=reason, found_ns=now_ns, is_repeated=is_repeated)


def damage_path(data_dir: Path, shard: int) -> Path:
    """Return the path of a shard's file."""
    return state_path(data_dir, shard).with_name(NAME)


def read_damage(data_dir: Path, shard: int) -> DamageRecord:
    """Return a shard's record. A failing disk is no damage, but a garbled file is."""
    try:
        return msgspec.json.decode(damage_path(data_dir, shard).read_bytes(), type=DamageRecord)
    except OSError:
        return DamageRecord()
    except ValueError as error:
        return DamageRecord(reason=f"{NAME} is garbled: {error}")


def write_damage(data_dir: Path, shard: int, record: DamageRecord) -> None:
    """Store a record durably. After a failure, the next process has to find the damage again."""
    try:
        write_durably(damage_path(data_dir, shard), msgspec.json.encode(record) + b"\n")
    except DataDirectoryError as error:
        log.warning("%s cannot be written: %s", NAME, error.message)
