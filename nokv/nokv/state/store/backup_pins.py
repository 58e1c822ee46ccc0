"""The pins of backups, and which of them a restored volume may rely on."""

from __future__ import annotations

from collections.abc import Iterator

from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import Pin, decode_backup, decode_origin, decode_pin

BACKUP_PIN = Pin(0)
"""The record of each pin of a backup."""


def pins_at(source: Rows, view: int, version: int) -> Iterator[tuple[int, Pin]]:
    """Yield (id, record) of the pins of a version. The id of a backup's pin is the backup's."""
    prefix = keys.pack2(view, version)
    for key, value in source.scan(Family.PIN, prefix, keys.after_prefix(prefix)):
        yield keys.pin_parts(key)[2], decode_pin(value)


def is_inherited(source: Rows, view: int, version: int) -> bool:
    """Return whether only backups from before the restored one pin a version.

    The original may have ended these and deleted their objects, so nothing may rely on the version.
    """
    origin = source.get(Family.META, keys.ORIGIN)
    if origin is None:
        return False
    for number, pin in pins_at(source, view, version):
        if pin != BACKUP_PIN:
            return False
        row = source.get(Family.META, keys.backup(number))
        if row is not None and decode_backup(row).version >= decode_origin(origin).version:
            return False
    return True
