"""Build and parse the keys of all records.

Numbers are big-endian. Most keys start with the view; those of sessions, queues and counters do
not. HISTORY and RECLAIM keys contain the key of another record. Names have no NUL, and all other
keys of a family have one length, so `rest | 0x00 | death` sorts like the records themselves.
"""

from __future__ import annotations

import struct

from nokv.state.store.families import Family
from nokv.types.values import StoredObject

U64 = struct.Struct(">Q")
U64X2 = struct.Struct(">QQ")
U64X3 = struct.Struct(">QQQ")
U64X4 = struct.Struct(">QQQQ")
pack = U64.pack
pack2 = U64X2.pack
VIEW_BYTES = 8
_OBJECT = struct.Struct(">QQIHH")
_REF = struct.Struct(">QQQQQ")
_RESULT = struct.Struct(">QcQ")

COUNTERS = b"counters"
POSITION = b"position"
VOLUME = b"volume"
JOB_PREFIX = b"job/"
BACKUP_PREFIX = b"backup/"
ORIGIN = b"origin"
SNAPSHOT_PREFIX = b"snapshot/"
SCHEDULE_PREFIX = b"schedule/"
LEASE_PREFIX = b"lease/"
MAKER_PREFIX = b"maker/"
TRACK_PREFIX = b"track/"
TRACKED_PREFIX = b"tracked/"
TRASH = b"trash"
RESERVED = b"reserved"
TRASH_OF_PREFIX = b"trash-of/"
FLATTEN_PREFIX = b"flatten/"
FLATTEN_TODO_PREFIX = b"flatten-todo/"
GRAFT_PREFIX = b"graft/"
KEPT_PREFIX = b"kept/"
PACK_PREFIX = b"pack/"
LIVE_PREFIX = b"live/"
READING_PREFIX = b"reading/"
LEASED_PREFIX = b"leased/"
MERGED_PREFIX = b"merged/"
CHANGED_PREFIX = b"changed/"
SESSION_PIN_PREFIX = b"session-pin/"
SHARD_PREFIX = b"shard/"
PLACED_PREFIX = b"placed/"
FLAGGED_PREFIX = b"flagged/"
FLAG_SCAN = b"flag-scan"
DELEGATION_PREFIX = b"delegation/"
CLONED_PREFIX = b"cloned/"
LOG_OF_PREFIX = b"log-of/"
LOGGED_PREFIX = b"logged/"
LOG_RECORD_PREFIX = b"record/"
TOKEN_PREFIX = b"token/"
TOKEN_NAME_PREFIX = b"token-name/"
TOKEN_END_PREFIX = b"token-end/"
TOKEN_SESSION_PREFIX = b"token-session/"
TOKEN_COUNT_PREFIX = b"token-count/"
TOKEN_HEIRS_PREFIX = b"token-heirs/"
TOKEN_LIMITS_PREFIX = b"token-limits/"
TOKEN_SEAL_PREFIX = b"token-seal/"
ADMIN_SECRETS = b"admin-secrets"
NAMED_PREFIX = b"named/"
REVOKED_PREFIX = b"revoked/"
REVOKED_NAME_PREFIX = b"revoked-name/"
SCOPE_PREFIX = b"scope/"
SOURCE_PREFIX = b"source/"
DAMAGED = b"damaged"
KMS_KEY = b"kms-key"
MOUNT_CACHES = b"mount-caches"
STREAMING = b"streaming"
KEEP = b"keep"
AFTER_COPY_PREFIX = b"after-copy/"
ENDED_PIN_PREFIX = b"ended-pin/"
MOMENTS = b"moments"
MOMENT_HOLD_PREFIX = b"moment-hold/"
GRAVE_PREFIX = b"grave/"
BURIED_PREFIX = b"buried/"
GRANTED_PREFIX = b"granted/"
CLIENT_PREFIX = b"client/"
EVICTED_PREFIX = b"evicted/"
LOST_LOCKS_PREFIX = b"lost-locks/"
LATER_GRANTS_PREFIX = b"later-grants/"

RECORD = b"\x00"
RESULT = b"\x01"
CONSUMED = b"\x02"
NONCE_PREFIX = bytes(8) + b"\x03"

LOCK_INDEX = b"\xff" * 8
"""Takes the place of the view in the keys that index locks by session."""


def inode(view: int, ino: int) -> bytes:
    """Return the key of an INODE or USAGE record."""
    return pack2(view, ino)


def dentry(view: int, directory: int, name: bytes) -> bytes:
    """Return the key of a DENTRY record."""
    return pack2(view, directory) + name


def xattr(view: int, ino: int, name: bytes) -> bytes:
    """Return the key of an XATTR record."""
    return pack2(view, ino) + name


def chunk(view: int, ino: int, body: int, index: int) -> bytes:
    """Return the key of a CHUNK record."""
    return U64X4.pack(view, ino, body, index)


def chunk_parts(key: bytes) -> tuple[int, int, int, int]:
    """Return (view, inode, body, chunk) of a CHUNK key."""
    view, ino, body, index = U64X4.unpack(key)
    return view, ino, body, index


def body_range(view: int, ino: int, body: int) -> tuple[bytes, bytes]:
    """Return the range of CHUNK keys of a body."""
    return U64X4.pack(view, ino, body, 0), U64X4.pack(view, ino, body + 1, 0)


def ended_pin(view: int, version: int) -> bytes:
    """Return the key of the row with the version and time at which a pin was deleted."""
    return ENDED_PIN_PREFIX + pack2(view, version)


def moment_hold(session_id: int, hold: int) -> bytes:
    """Return the META key of a session's hold. Its value is the moment and the view."""
    return MOMENT_HOLD_PREFIX + pack2(session_id, hold)


def grave(view: int, ino: int) -> bytes:
    """Return the META key of a grave."""
    return GRAVE_PREFIX + pack2(view, ino)


def buried(view: int, version: int, ino: int) -> bytes:
    """Return the META key that lists a grave by its version."""
    return BURIED_PREFIX + U64X3.pack(view, version, ino)


def granted(number: int) -> bytes:
    """Return the META key of a token's first version; beyond shard 0, of a scope's `MakeScope`."""
    return GRANTED_PREFIX + pack(number)


def backlink(view: int, ino: int, directory: int) -> bytes:
    """Return the key of a BACKLINK record."""
    return pack2(view, ino) + pack(directory)


def pin(view: int, version: int, pin_id: int) -> bytes:
    """Return the key of a PIN record."""
    return pack2(view, version) + pack(pin_id)


def session_pin(session_id: int, pin_key: bytes = b"") -> bytes:
    """Return the META key that lists a pin by its session; without `pin_key`, their prefix."""
    return SESSION_PIN_PREFIX + pack(session_id) + pin_key


def pin_parts(key: bytes) -> tuple[int, int, int]:
    """Return (view, version, pin id) of a PIN key."""
    view, version = U64X2.unpack_from(key)
    return view, version, int.from_bytes(key[16:], "big")


def session(session_id: int) -> bytes:
    """Return the SESSION key of a session's record."""
    return pack(session_id) + RECORD


def result(session_id: int, seq: int) -> bytes:
    """Return the SESSION key of a stored result."""
    return _RESULT.pack(session_id, RESULT, seq)


def consumed(session_id: int, first: int) -> bytes:
    """Return the SESSION key of a range of published uploads. Its value is the last one."""
    return pack(session_id) + CONSUMED + pack(first)


def live(session_id: int) -> bytes:
    """Return the META key that lists a live session. Tombstones outnumber live sessions."""
    return LIVE_PREFIX + pack(session_id)


def nonce(value: bytes) -> bytes:
    """Return the SESSION key that maps a nonce to the session that it opened."""
    return NONCE_PREFIX + value


def lock(view: int, ino: int, kind: int) -> bytes:
    """Return the LOCK key of a lock table."""
    return b"%b%c" % (pack2(view, ino), kind)


def lock_parts(key: bytes) -> tuple[int, int, int]:
    """Return (view, inode, kind) of a lock table's key."""
    view, ino = U64X2.unpack_from(key)
    return view, ino, key[16]


def locks_of(session_id: int) -> bytes:
    """Return the prefix of LOCK keys for all tables in which a session holds or waits."""
    return b"%b%b\x00" % (LOCK_INDEX, pack(session_id))


def lock_of(session_id: int, owner: int, place: bytes = b"") -> bytes:
    """Return the LOCK key for an owner in the table at `place`; without `place`, their prefix."""
    return locks_of(session_id) + pack(owner) + place


def lock_waits(session_id: int, owner: int) -> bytes:
    """Return the prefix of LOCK keys for all waiting requests of an owner."""
    return b"%b%b\x01%b" % (LOCK_INDEX, pack(session_id), pack(owner))


def lock_wait(session_id: int, owner: int, ticket: int) -> bytes:
    """Return the LOCK key of a waiting request. Its value is the key of the table."""
    return lock_waits(session_id, owner) + pack(ticket)


def client(session_id: int) -> bytes:
    """Return the META key of the record of a session's client."""
    return CLIENT_PREFIX + pack(session_id)


def evicted(client_id: str) -> bytes:
    """Return the META key of an evicted client."""
    return EVICTED_PREFIX + client_id.encode()


def lost_locks_of(session_id: int) -> bytes:
    """Return the prefix of the META keys of all locks that a session has lost."""
    return LOST_LOCKS_PREFIX + pack(session_id)


def lost_locks(session_id: int, view: int, ino: int) -> bytes:
    """Return the META key of the locks of an inode that a session has lost."""
    return lost_locks_of(session_id) + pack2(view, ino)


def lost_locks_parts(key: bytes) -> tuple[int, int, int]:
    """Return (session, view, inode) of a key of `lost_locks`."""
    view, ino = U64X2.unpack(key[-16:])
    return int.from_bytes(key[-24:-16], "big"), view, ino


def later_grants(view: int, ino: int) -> bytes:
    """Return the META key of the last grants on an inode with lost locks."""
    return LATER_GRANTS_PREFIX + pack2(view, ino)


def job(number: int) -> bytes:
    """Return the META key of a background job."""
    return JOB_PREFIX + pack(number)


def backup(number: int) -> bytes:
    """Return the META key of a backup."""
    return BACKUP_PREFIX + pack(number)


def snapshot(name: str) -> bytes:
    """Return the META key of a snapshot."""
    return SNAPSHOT_PREFIX + name.encode()


def schedule(number: int) -> bytes:
    """Return the META key of a schedule of snapshots."""
    return SCHEDULE_PREFIX + pack(number)


def maker(number: int) -> bytes:
    """Return the META key that counts the snapshots of a token, or of a uid without one."""
    return MAKER_PREFIX + pack(number)


def track(number: int) -> bytes:
    """Return the META key of a track, which follows a directory for its snapshots."""
    return TRACK_PREFIX + pack(number)


def tracked(view: int, ino: int, number: int) -> bytes:
    """Return the META key that lists a track by its directory."""
    return TRACKED_PREFIX + pack2(view, ino) + pack(number)


def cloned(view: int) -> bytes:
    """Return the META key of what a clone was made from."""
    return CLONED_PREFIX + pack(view)


def merged(view: int, row: int) -> bytes:
    """Return the META key of a part of a view's bitmap of merged inode numbers."""
    return MERGED_PREFIX + pack2(view, row)


def log_of(view: int, directory: int) -> bytes:
    """Return the META key of a directory's log."""
    return LOG_OF_PREFIX + pack2(view, directory)


def logged(log: int, version: int) -> bytes:
    """Return the META key that lists a record by its log."""
    return LOGGED_PREFIX + pack2(log, version)


def log_record(version: int) -> bytes:
    """Return the META key of a record of any log."""
    return LOG_RECORD_PREFIX + pack(version)


def source(number: int) -> bytes:
    """Return the META key of a source."""
    return SOURCE_PREFIX + pack(number)


def token(number: int) -> bytes:
    """Return the META key of a token."""
    return TOKEN_PREFIX + pack(number)


def token_name(name: str) -> bytes:
    """Return the META key that leads to the newest token with a name."""
    return TOKEN_NAME_PREFIX + name.encode()


def token_end(until_cluster_ns: int, number: int) -> bytes:
    """Return the META key that lists a token by its end."""
    return TOKEN_END_PREFIX + pack2(until_cluster_ns, number)


def token_session(number: int, session_id: int) -> bytes:
    """Return the META key that lists a live session by its token."""
    return TOKEN_SESSION_PREFIX + pack2(number, session_id)


def token_count(number: int) -> bytes:
    """Return the META key that counts a token's live sessions."""
    return TOKEN_COUNT_PREFIX + pack(number)


def token_heirs(number: int) -> bytes:
    """Return the META key of the ids of a token's heirs, 8 bytes each, the oldest first."""
    return TOKEN_HEIRS_PREFIX + pack(number)


def token_seal(number: int) -> bytes:
    """Return the META key of the hash of the admin secret that seals a token's tickets."""
    return TOKEN_SEAL_PREFIX + pack(number)


def token_limits(number: int) -> bytes:
    """Return the META key of a token's own limits."""
    return TOKEN_LIMITS_PREFIX + pack(number)


def revoked(position: int) -> bytes:
    """Return the META key of the revocation of a certificate."""
    return REVOKED_PREFIX + pack(position)


def revoked_name(name: str, serial: str) -> bytes:
    """Return the META key that lists a revocation by what it revokes."""
    return REVOKED_NAME_PREFIX + f"{name}:{serial}".encode()


def named(session_id: int, upload: int) -> bytes:
    """Return the META key of the objects that a token has published of an upload."""
    return NAMED_PREFIX + pack2(session_id, upload)


def scope(number: int) -> bytes:
    """Return the META key of a scope. Its value is the number of the view that it is now."""
    return SCOPE_PREFIX + pack(number)


def lease(until_cluster_ns: int, name: str) -> bytes:
    """Return the META key that lists a snapshot by the end of its lease."""
    return LEASE_PREFIX + pack(until_cluster_ns) + name.encode()


def lease_parts(key: bytes) -> tuple[int, str]:
    """Return (end, name) of a lease's key."""
    start = len(LEASE_PREFIX)
    return int.from_bytes(key[start : start + 8], "big"), key[start + 8 :].decode()


def flatten(view: int) -> bytes:
    """Return the META key of a view's progress in flattening."""
    return FLATTEN_PREFIX + pack(view)


def flatten_todo(view: int, ino: int) -> bytes:
    """Return the META key of an inode that flattening still has to copy."""
    return FLATTEN_TODO_PREFIX + pack2(view, ino)


def trash_of(cluster_ns: int, view: int) -> bytes:
    """Return the META key that lists a view by the cluster time of its oldest trash entry."""
    return TRASH_OF_PREFIX + pack2(cluster_ns, view)


def graft(view: int, directory: int, name: bytes) -> bytes:
    """Return the META key of a graft. Its value is the number of the view that it leads to."""
    return GRAFT_PREFIX + pack2(view, directory) + name


def graft_parts(key: bytes) -> tuple[int, int, bytes]:
    """Return (view, directory, name) of a graft's key."""
    start = len(GRAFT_PREFIX)
    view, directory = U64X2.unpack_from(key, start)
    return view, directory, key[start + 16 :]


def shard(number: int) -> bytes:
    """Return the META key of a shard to which entries may lead."""
    return SHARD_PREFIX + pack(number)


def placed(view: int) -> bytes:
    """Return the META key that lists a view that leads to another shard."""
    return PLACED_PREFIX + pack(view)


def delegation(view: int, directory: int) -> bytes:
    """Return the META key of a directory's delegation."""
    return DELEGATION_PREFIX + pack2(view, directory)


def delegation_parts(key: bytes) -> tuple[int, int]:
    """Return (view, directory) of such a key."""
    view, directory = U64X2.unpack_from(key, len(DELEGATION_PREFIX))
    return view, directory


def flagged(directory: int, ino: int, view: int) -> bytes:
    """Return the META key that lists an inode with flags by its directory."""
    return FLAGGED_PREFIX + U64X3.pack(directory, ino, view)


def flagged_parts(key: bytes) -> tuple[int, int, int]:
    """Return (directory, inode, view) of such a key."""
    directory, ino, view = U64X3.unpack_from(key, len(FLAGGED_PREFIX))
    return directory, ino, view


def changed(view: int, directory: int, ino: int) -> bytes:
    """Return the META key for an inherited entry that has own records, or leads to some."""
    return CHANGED_PREFIX + pack2(view, directory) + pack(ino)


def history(family: Family, key: bytes, death: int) -> bytes:
    """Return the HISTORY key of the record `key` that ended at `death`."""
    return b"%b%c%b\x00%b" % (key[:VIEW_BYTES], family, key[VIEW_BYTES:], pack(death))


def history_parts(key: bytes) -> tuple[Family, bytes, int]:
    """Return (family, record key, death) of a HISTORY key."""
    family = Family(key[VIEW_BYTES])
    return family, key[:VIEW_BYTES] + key[VIEW_BYTES + 1 : -9], int.from_bytes(key[-8:], "big")


def reclaim(newest_pin: int, born: int, family: Family, key: bytes, death: int) -> bytes:
    """Return the RECLAIM key of a record in history, under the newest pin before its death."""
    view = key[:VIEW_BYTES]
    rest = key[VIEW_BYTES:]
    return b"%b%b%c%b\x00%b" % (view, pack2(newest_pin, born), family, rest, pack(death))


def reclaim_parts(key: bytes) -> tuple[int, int, Family, bytes, int]:
    """Return (newest pin, birth, family, record key, death) of a RECLAIM key."""
    newest, born = U64X2.unpack_from(key, VIEW_BYTES)
    family = Family(key[24])
    return newest, born, family, key[:VIEW_BYTES] + key[25:-9], int.from_bytes(key[-8:], "big")


def touched(newest_pin: int, family: Family, key: bytes) -> bytes:
    """Return the TOUCHED key of a record that first changed after that pin."""
    return b"%b%b%c%b" % (key[:VIEW_BYTES], pack(newest_pin), family, key[VIEW_BYTES:])


def kept(view: int, newest_pin: int, oldest_pin: int) -> bytes:
    """Return the META key that counts a view's ended holds which wait for these pins."""
    return KEPT_PREFIX + pack2(view, newest_pin) + pack(oldest_pin)


def kept_first(key: bytes) -> int:
    """Return the oldest pin of such a key."""
    return int.from_bytes(key[-8:], "big")


def object_prefix(obj: StoredObject) -> bytes:
    """Return the prefix of REF keys for all holds of an object."""
    return _OBJECT.pack(obj.session, obj.upload, obj.chunk, obj.block, obj.piece)


def pack_of(obj: StoredObject) -> bytes:
    """Return the META key of a pack's record."""
    return PACK_PREFIX + object_prefix(obj)


def ref(obj: StoredObject, view: int, ino: int, body: int, index: int, born: int) -> bytes:
    """Return the REF key of one hold of an object."""
    return object_prefix(obj) + _REF.pack(view, ino, body, index, born)


def after_prefix(prefix: bytes) -> bytes:
    """Return the smallest key above all keys with a prefix, which must not be all 0xff."""
    trimmed = prefix.rstrip(b"\xff")
    assert trimmed, "a prefix of 0xff bytes has no end"
    return trimmed[:-1] + bytes([trimmed[-1] + 1])
