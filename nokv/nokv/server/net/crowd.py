"""How patient clients must be with a node, by the number of its connections.

Thousands of clients that wait in one queue would ping the node and repeat their requests. That work
delays the answers further. Patient clients notice a silent node later, so few are never asked.
"""

from __future__ import annotations

from typing import Final

PATIENCE_MS: Final = {2048: 2000, 4096: 4000, 8192: 8000}
"""From so many connections on. With more patience, a session could end during a failover."""


def patience_ms(connections: int, last_ms: int) -> int:
    """Return the patience to ask for. It falls late, because all clients must be notified."""
    reached = (
        level_ms
        for least, level_ms in PATIENCE_MS.items()
        if connections >= (least // 2 if level_ms <= last_ms else least)
    )
    return max(reached, default=0)
