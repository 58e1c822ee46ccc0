"""Finds out whether damage to the state is why a shard's process cannot continue."""

from __future__ import annotations

import msgspec

from nokv.errors import NokvError
from nokv.kv.errors import StoreDamaged, StoreFailed
from nokv.server.config import NodeConfig
from nokv.server.rescue import record_damage
from nokv.state.machine import Incompatible
from nokv_replication import Fatal

_OTHER_CAUSES = (NokvError, Fatal, Incompatible, StoreFailed, OSError, MemoryError)


def find_cause(config: NodeConfig, shard: int, error: BaseException) -> BaseException:
    """Return the error to report. Record any damage, so that the supervisor can save the node.

    A changed record may fail any assertion, so an unexplained error causes a scan.
    """
    reason = error.what if isinstance(error, StoreDamaged) else ""
    if isinstance(error, msgspec.DecodeError | UnicodeDecodeError):
        reason = (
            f"a stored record cannot be decoded: {error}"  # a scan finds no row written wrongly
        )
    if not config.damage.alerts_only and (reason or not isinstance(error, _OTHER_CAUSES)):
        reason = record_damage(config, shard, reason) or ""
    if not reason:
        return error
    return StoreDamaged(reason).with_traceback(error.__traceback__)
