"""Bugs that peer systems have reported, each as an edit of one of NoKV's functions."""

from __future__ import annotations

from typing import Any, NamedTuple

from nokv.client.cluster.session import Session
from nokv.server.shard import error_mapping
from nokv.server.shard.shard import Shard
from nokv.server.worker.garbage_collector import Collector, _unpublished
from nokv.state.ops.gc import reap
from nokv.state.views import moments
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Locks
from nokv_fuse.live.fsync_close import Closing
from nokv_fuse.live.open_create import Opening
from nokv_fuse.metadata.delegated_reads import DelegatedRequests
from nokv_fuse.writeback.names import OverlayNames
from nokv_replication import Group
from nokv_replication.images.incoming import ImageReceiver


class Edit(NamedTuple):
    """A public report, a function, a text that occurs once in it, and the text with the bug."""

    report: str
    function: Any
    old: str
    new: str


BUGS: dict[str, Edit] = {
    # Failovers
    "a new leader serves reads before its first commit": Edit(
        "https://github.com/etcd-io/etcd/issues/7331",
        Group._may_confirm_reads,
        "self._leads()",
        "self._role == Role.LEADER",
    ),
    "a deposed leader refuses commands that are in its log": Edit(
        "https://github.com/databendlabs/openraft/issues/2095",
        error_mapping.proposal_error,
        "return Unavailable(",
        "return NotLeader(",
    ),
    # Sessions
    "a client stops renewing after one failed renewal": Edit(
        "https://github.com/etcd-io/etcd/issues/7357",
        Session._keep_alive,
        "self.renew_soon()",
        "return",
    ),
    "a client that is cut off believes that its session lives": Edit(
        "https://github.com/hashicorp/consul/issues/1843",
        Session.renew,
        "self._frame += 1",
        "self._frame += 1; self._valid_until_ns = sent_ns + self.ttl_ns - self._margin_ns",
    ),
    # Locks
    "a late release ends a lock of another descriptor": Edit(
        "https://github.com/juicedata/juicefs/issues/4890",
        Closing.flush,
        "one.lock_owners.discard(lock_owner)",
        "pass",
    ),
    "an unlock in the middle of a range forgets its end": Edit(
        "https://github.com/Barre/ZeroFS/pull/541",
        Locks.release,
        "if lock.end < one.end:",
        "elif lock.end < one.end:",
    ),
    # Caches
    "a late listing overwrites newer names in the cache": Edit(
        "https://github.com/GoogleCloudPlatform/gcsfuse/pull/4383",
        DelegatedRequests._load_names,
        "entry.name, entry, sent)",
        "entry.name, entry, held.tick)",
    ),
    "an open leaves old attributes in the kernel": Edit(
        "https://github.com/juicedata/juicefs/issues/6323",
        Opening._outdate_attributes,
        "self.kernel.forget_attributes(node.id)",
        "pass",
    ),
    # Syncs
    "a close does not wait for a publish that has begun": Edit(
        "https://github.com/awslabs/mountpoint-s3/pull/526",
        File._is_unchanged,
        " or self._publishing.locked()",
        "",
    ),
    "write-back still writes a file that a rename has replaced": Edit(
        "https://github.com/seaweedfs/seaweedfs/pull/10965",
        OverlayNames.rename,
        "op, inode, replaced)",
        "op, inode)",
    ),
    # State images
    "a node keeps its old list of sessions after an image": Edit(
        "https://github.com/etcd-io/etcd/pull/4747",
        Shard.state_replaced,
        "self.ages.reload(machine.live_sessions())",
        "pass",
    ),
    "a follower takes its conflicting entries for the image's": Edit(
        "https://github.com/hashicorp/raft/pull/704",
        ImageReceiver._is_in_log,
        " and log.term_at(index) == applied.term",
        "",
    ),
    # The history
    "the end of a snapshot takes records of an earlier one": Edit(
        "https://github.com/apache/iceberg/issues/10982",
        reap._unpin,
        "max((p for p in pins if p < version), default=-1)",
        "-1",
    ),
    "a moment expires by its age although it was just current": Edit(
        "https://github.com/apache/iceberg-go/issues/1829",
        moments.recent,
        "one.until_ns is None or one.until_ns >= first_ns",
        "one.cluster_ns >= first_ns",
    ),
    # The collector
    "a sweep takes a cut list of published uploads for all": Edit(
        "https://github.com/juicedata/juicefs/issues/6479",
        _unpublished,
        "min(end, above + 1) if above else end",
        "end",
    ),
    "the collector forgets objects that it could not delete": Edit(
        "https://github.com/ydb-platform/ydb/issues/12462",
        Collector._delete_drops,
        "if not any(name in failed for name in own)",
        "",
    ),
}
