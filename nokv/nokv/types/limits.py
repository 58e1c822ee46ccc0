"""Every limit that both sides of the wire must agree on, with its unit."""

from __future__ import annotations

NAME_BYTES_MAX = 255
"""A directory entry's or extended attribute's name (POSIX NAME_MAX)."""

PATH_BYTES_MAX = 4096
"""One path, with its separators (POSIX PATH_MAX)."""

SYMLINK_HOPS_MAX = 40
"""Symbolic links followed in one resolution before ELOOP (path_resolution(7))."""

SYMLINK_TARGET_BYTES_MAX = 4095
"""The target of a symbolic link."""

XATTR_VALUE_BYTES_MAX = 65_536
"""The value of one extended attribute."""

XATTR_LIST_BYTES_MAX = 65_536
"""All attribute names of one inode, each with a NUL (listxattr(2))."""

LINK_MAX = 1024
"""Names of one file. A size change updates the usage of each of them in one command."""

DEPTH_MAX = 1024
"""Directories between an inode and the root of its view."""

GROUPS_MAX = 64
"""Supplementary groups that a mount sends for a process, and that nodes before 0.2.0 accept."""

MANY_GROUPS_MAX = 1024
"""Supplementary groups of a caller or a token."""

PRINCIPAL_BYTES_MAX = 255
"""The `principal` of a caller."""

BULK_NAMES_MAX = 4096
"""Names in one bulk create."""

ATOMIC_MAX = 4096
"""Commands in one `Atomic`."""

PREDICATES_MAX = 64
"""Predicates of one command."""

BATCH_MAX = 1024
"""Commands in one ordered RPC batch."""

COMMAND_BYTES_MAX = 4 * 1024 * 1024 - 64 * 1024
"""One encoded command; it must fit into a log entry of 4 MiB."""

FRAME_BYTES_MAX = 8 * 1024 * 1024
"""One frame on the wire, without its length prefix."""

PAGE_MAX = 4096
"""Entries in one page of a listing."""

GENERATIONS_MAX = 256
"""Files of one `GetGenerations`."""

MAPS_MAX = 64
"""Files whose maps one read returns."""

RANGES_PAGE_MAX = 8192
"""Ranges of published uploads in one page of sessions: 160 KB at most."""

CHUNK_BYTES = 64 * 1024 * 1024
"""The part of a file whose extents are one record."""

BLOCK_BYTES = 4 * 1024 * 1024
"""The largest object that a client stores."""

SUM_BYTES = 256 * 1024
"""The unit of verification: each has its own xxh3-64 checksum."""

INLINE_BYTES_MAX = 4096
"""Default of the volume's `inline_max`: smaller bodies are stored in the metadata."""

INLINE_BYTES_CAP = 65_536
"""The highest possible `inline_max`."""

CHUNKS_MAX = 2**31
"""Chunks of one file."""

FILE_BYTES_MAX = CHUNKS_MAX * CHUNK_BYTES - 1
"""The size of a file: 128 PiB. Beyond it: EFBIG."""

EXTENTS_PER_CHUNK_MAX = 1024
"""Extents of one chunk. Clients compact crowded chunks before they reach it."""

MERGED_INLINE_BYTES_MAX = 4 * 1024 * 1024
"""Inline bytes of one chunk after patches and appends."""

TRUNCATE_CHUNKS_MAX = 4096
"""Chunk records that one truncate may cut."""

COPY_CHUNKS_MAX = 1024
"""Chunk records in one copy command: 64 GiB of a file without holes."""

COPY_HOLDS_MAX = 2048
"""Objects named by one copy command, counted once per chunk."""

COPY_INLINE_BYTES_MAX = 16 * 1024 * 1024
"""Inline bytes in one copy command."""

RESULT_WINDOW = 4096
"""Results of one session that the client has not acknowledged."""

UPLOAD_WINDOW = 65_536
"""Upload numbers between a session's oldest upload in flight and its newest one."""

LEASES_MAX = 4096
"""Read leases of one session."""

PINS_MAX = 4096
"""Snapshots, clones and pinned readers of one workspace, or of all that lies outside of them."""

STAGES_MAX = 64
"""Open staged trees of one session."""

PINS_PER_SESSION_MAX = 4096
"""Live pins of one session; they end with it in one command."""

SNAPSHOTS_MAX = 4096
"""Snapshots of a volume."""

SNAPSHOTS_PER_MAKER_MAX = 1024
"""Snapshots created by one uid. Root has no such limit."""

SNAPSHOT_NAME_CHARACTERS_MAX = 100
"""A snapshot's name."""

SNAPSHOT_TTL_NS_MIN = 1_000_000_000
"""The shortest lease of a snapshot."""

SNAPSHOT_TTL_NS_MAX = 100 * 365 * 86_400 * 1_000_000_000
"""The longest lease of a snapshot, for the directory's owner and root."""

SNAPSHOT_FOREIGN_TTL_NS_MAX = 30 * 86_400 * 1_000_000_000
"""The longest lease that other users may take; they may renew it."""

NESTED_VIEWS_MAX = 1024
"""Views below a directory that one snapshot, clone, rollback or removal covers."""

FLAG_SEARCH_MAX = 65_536
"""Reads of the search for inode flags in a tree that is removed or replaced. It takes the shorter
way: one for each entry, or for each of the volume's directories with flags, two and one for each
view in the tree. A read in a clone counts again for each origin."""

MERGE_STEPS_MAX = 4096
"""Steps of one merge: about one for each changed file or directory, and two for a replaced one."""

MERGE_CHECKS_MAX = 32_768
"""Inodes and names that one merge depends on."""

MERGE_HOLDS_MAX = 32_768
"""Objects and chunks of the files that one merge copies: about 120 GiB."""

MERGE_WALK_MAX = 16_384
"""Entries of removed directories that one merge compares. Beyond them it reads the recent changes
of their views."""

MERGE_LOCKS_MAX = 65_536
"""Lock tables in the views of a merge's target."""

STAGED_RANGES_MAX = 256
"""Commands with the new directories of a merge that its record lists, for the lineage of files."""

IGNORED_BYTES_MAX = 16_384
"""All patterns that the merges of a clone have ignored, in one direction."""

UNDOS_PER_USER_MAX = 100
"""The newest merges of a user that can be undone."""

UNDOS_MAX = 600
"""The same for all users together. Each has up to three snapshots, which count in SNAPSHOTS_MAX."""

LOG_RECORDS_MAX = 1000
"""The newest records that the log of a directory retains."""

ACCEPT_LOGS_MAX = 16_384
"""Logs of plain directories that an accept keeps: those of the youngest ones in its views."""

MESSAGE_BYTES_MAX = 4096
"""The message of a snapshot or merge, and the command line of a private copy."""

TOKENS_MAX = 16_384
"""Tokens of a volume. Ended ones give way to new ones."""

TOKENS_A_PAGE = 1024
"""Tokens in one reply."""

TOKEN_NAME_CHARACTERS_MAX = 63
"""A token's name."""

TOKEN_TTL_NS_MIN = 1_000_000_000
"""The shortest life of a token."""

TOKEN_TTL_NS_MAX = 100 * 365 * 86_400 * 1_000_000_000
"""The longest life of a token that expires."""

TOKEN_KEEP_NS = 7 * 86_400 * 1_000_000_000
"""How long an ended token remains listed, and its private workspace exists."""

RENEW_EXPIRED_NS = 86_400 * 1_000_000_000
"""How long after the expiry of its token a client can still go on with a new one."""

RENEW_REVOKED_NS = 60_000_000_000
"""How long after the revocation of its token a client can still go on with a new one."""

HEIRS_MAX = 256
"""Tokens that continue the clients of one token. A further one replaces the oldest."""

SCOPES_MAX = 16
"""Scopes of one token, without its private workspaces."""

FOREIGN_SEARCH_MAX = 65_536
"""Work to find other users' files when a token removes or replaces a tree: entries of directories
that have subdirectories, or inodes that changed since the snapshot."""

SESSIONS_PER_TOKEN_MAX = 128
"""Live sessions of one token in one shard, unless `--clients` or `auth.clients_max` is set."""

ADMIN_SECRETS_MAX = 4096
"""Admin secrets that a cluster has had, including the one in force."""

REVOKED_MAX = 65_536
"""Revocations of client certificates in a volume."""

TOKEN_CLIENTS_MAX = 1_000_000
"""The highest value of `nokv token create --clients`."""

TOKEN_SESSION_TTL_NS_MAX = 60_000_000_000
"""The longest time to live of a token's session, so that its locks end soon after the token."""

SIGNED_READS_MAX = 256
"""Reads in one request to a signer."""

TICKETS_MAX = 4096
"""Extents of one object that a token can read with one request."""

SNAPSHOTS_PER_TOKEN_MAX = 512
"""Snapshots that one token has made in one shard, including those of its merges and rollbacks."""

VIEW_DEPTH_MAX = 64
"""Origins below a clone of a clone of a clone."""

SOURCES_MAX = 1024
"""Sources of imports in a volume."""

ETAG_CHARACTERS_MAX = 255
"""The ETag that the S3 gateway gives a file."""

KEY_BYTES_MAX = 1024
"""The key of a foreign object, as in S3."""

IMPORT_BYTES_MAX = 32 * 1024 * 1024
"""Chunk records that one command imports. An object of 5 TiB fits if its key has 200 bytes."""

SESSION_TTL_NS_MIN = 1_000_000_000
"""The shortest time to live of a session. The SDK needs at least 5 s."""

SESSION_TTL_NS_MAX = 3_600_000_000_000
"""The longest time to live of a session."""

SESSION_TTL_NS_DEFAULT = 30_000_000_000
"""A session's time to live if the client names none."""

UINT63_MAX = 2**63 - 1
"""Every number on the wire, except device numbers and lock owners."""

CTIME_SKEW_NS_MAX = 10 * 10**9
"""How far a given ctime may be from the time of its entry."""

LOCK_RANGES_MAX = 512
"""Locked ranges of one inode and kind, for all owners together."""

LOCK_WAITS_MAX = 1024
"""Requests in the lock queue of one inode and kind."""

LOCK_WORK_MAX = 65_536
"""Locked ranges times waiting requests of one inode and kind: it bounds the cost of an unlock."""

CACHED_RANGES_MAX = 16
"""Locked ranges under one cached lock."""

CACHED_BESIDE_MAX = 64
"""An inode or a session with so many locks gets no further cached lock."""

LOCKS_PER_SESSION_MAX = 4096
"""Locked ranges and waiting requests of one session; they end with it in one command."""

LOCK_OFFSET_END = 2**63
"""The first byte that no lock can cover (OFFSET_MAX of Linux, plus 1)."""

ACL_ENTRIES_MAX = 256
"""Entries of one access control list."""
