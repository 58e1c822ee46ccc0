"""Sort the rows of a state by kind, and set apart those whose lifetime no setting shortens."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import NamedTuple

from nokv.state.ops.maintenance import TOMBSTONE_NS
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import (
    decode_counters,
    decode_dentry,
    decode_log,
    decode_log_record,
    decode_session,
    decode_token,
)
from nokv.state.views.inode_numbers import BITS
from nokv.types.limits import LOG_RECORDS_MAX, RENEW_EXPIRED_NS, TOKEN_KEEP_NS
from nokv.types.tokens import PRIVATE_PREFIX, id_of, label_of

LATE_NS = 600 * 10**9
"""How long the cluster may take to remove a record after its lifetime."""


class Bound(NamedTuple):
    rows: int
    """For each record, on average."""
    life_ns: int
    """0 if it lives as long as its directory."""
    inodes: int = 0
    """If not 0, `rows` are allowed for every so many inodes that the shard has ever made."""

    @property
    def text(self) -> str:
        return f"rows of each: {self.rows:,}" + f" per {self.inodes} new inodes" * bool(self.inodes)


FIXED = {
    # The tombstone, its nonce, its client, a range of published uploads and the last results.
    # The few that expired with locks also have a row for those.
    "ended sessions": Bound(6, TOMBSTONE_NS),
    # The token, its name, its end, and the version from which it may read the history.
    "ended tokens": Bound(4, TOKEN_KEEP_NS),
    # An empty workspace, and the pins that backups and readers have on it.
    "workspaces of expired tokens": Bound(16, RENEW_EXPIRED_NS),
    "logs of directories": Bound(2 * LOG_RECORDS_MAX, 0),
    # A bitmap of inode numbers, so that a merge never gives a view the same number twice.
    "views with merges": Bound(1, 0, BITS),
}
SESSIONS, TOKENS, WORKSPACES, LOGS, MERGED = FIXED
OF_A_VIEW = {"inode", "dentry", "usage", "view", "pin", "meta scope", "meta ended-pin"}
"""The rows of an empty workspace. Their keys begin with the view."""


def _number(data: bytes) -> int:
    return int.from_bytes(data[:8], "big")


def _kind(family: Family, key: bytes) -> tuple[str, bytes]:
    """Return the kind of a row, and its key within that kind."""
    if family == Family.META and b"/" in key:
        prefix, _, rest = key.partition(b"/")
        return f"meta {prefix.decode()}", rest
    if family == Family.SESSION:
        tags = {keys.RECORD: "record", keys.RESULT: "result", keys.CONSUMED: "uploads"}
        return f"session {tags.get(key[8:9], 'nonce')}", key
    return family.name.lower(), key


class Census:
    """All rows of a store by kind and key, and the number of records of each kind in FIXED."""

    def __init__(self, store) -> None:
        self.rows = rows = defaultdict(dict)
        for family in Family:
            for key, value in store.scan(family, b"", b"\xff" * 32):
                kind, rest = _kind(family, bytes(key))
                rows[kind][rest] = bytes(value)
        self._counters = decode_counters(rows["meta"][keys.COUNTERS])
        now_ns = self._counters.cluster_ns
        sessions = {_number(k): decode_session(v) for k, v in rows["session record"].items()}
        tokens = [t for t in map(decode_token, rows["meta token"].values()) if t.has_ended(now_ns)]
        self._names = {
            PRIVATE_PREFIX + label_of(id_of(one.digest)).encode(): one.until_cluster_ns
            for one in tokens
            if not one.is_revoked
        }
        self._ended_ns = {
            SESSIONS: {n: one.died_cluster_ns for n, one in sessions.items() if one.died},
            TOKENS: {id_of(one.digest): one.until_cluster_ns for one in tokens},
            WORKSPACES: {
                decode_dentry(value[8:]).view: self._names[key[16:]]
                for key, value in rows["dentry"].items()
                if key[16:] in self._names
            },
            LOGS: {decode_log(value).number: now_ns for value in rows["meta log-of"].values()},
            MERGED: {
                _number(key): now_ns for key in rows["meta merged"] if key[:8] in rows["view"]
            },
        }
        self._logged = Counter(map(_number, rows["meta logged"]))
        self.records = {name: len(ended) for name, ended in self._ended_ns.items()}
        for kind, some in list(rows.items()):
            for key in list(some):
                if name := self._fixed(kind, key, some[key]):
                    rows[name][kind.encode() + key] = some.pop(key)

    def _fixed(self, kind: str, key: bytes, value: bytes) -> str | None:
        match kind:
            case "dentry" | "meta graft" if key[16:] in self._names:
                return WORKSPACES
            case "session record" | "session result" | "session uploads":
                name, owner = SESSIONS, _number(key)
            case "meta client" | "meta lost-locks":
                name, owner = SESSIONS, _number(key)
            case "session nonce":
                name, owner = SESSIONS, _number(value)
            case "meta token" | "meta token-end" | "meta granted":
                name, owner = TOKENS, _number(key[-8:])
            case "meta token-name":
                name, owner = TOKENS, _number(value)
            case "meta logged":
                name, owner = LOGS, _number(key)
            case "meta record":
                name, owner = LOGS, decode_log_record(value).log
            case "meta session-pin":
                name, owner = WORKSPACES, _number(key[8:])
            case "meta merged":
                name, owner = MERGED, _number(key)
            case _:
                name, owner = WORKSPACES, _number(key) if kind in OF_A_VIEW else None
        return name if owner in self._ended_ns[name] else None

    def exceeded(self):
        """Yield each bound of FIXED that does not hold."""
        now_ns = self._counters.cluster_ns
        for name, bound in FIXED.items():
            times = self._counters.next_inode // bound.inodes + 1 if bound.inodes else 1
            if len(self.rows[name]) > times * bound.rows * self.records[name]:
                yield f"{self.records[name]} {name} have {len(self.rows[name])} rows"
            age_ns = now_ns - min(self._ended_ns[name].values(), default=now_ns)
            if age_ns > bound.life_ns + LATE_NS:
                yield f"one of the {name} remains after {age_ns // 10**9} s"
        if (longest := max(self._logged.values(), default=0)) > LOG_RECORDS_MAX:
            yield f"the log of a directory has {longest} records"
