"""The Python client. `connect` and `sync` are the entry points; DESIGN.md explains the design."""

from __future__ import annotations

from nokv.client.buckets.export_results import Exported, ExportResult
from nokv.client.cluster.core import ClientConfig
from nokv.client.connect import connect
from nokv.client.entries import Entry
from nokv.client.files.file_objects import (
    AsyncReader,
    AsyncTextReader,
    AsyncTextWriter,
    AsyncWriter,
)
from nokv.client.files.publish import Published
from nokv.client.files.upload import FileInfo
from nokv.client.fs import AsyncClient
from nokv.client.readonly import PinnedView, SnapshotView
from nokv.client.restoring.listing import Listed
from nokv.client.restoring.losses import Losses, Removal, Restore
from nokv.client.restoring.recent_writes import RecentWrites
from nokv.client.restoring.results import Restored
from nokv.client.space.report import Retainer, Space
from nokv.client.training.checkpoints import Held
from nokv.client.training.drafts import Draft
from nokv.client.trees.outcomes import Outcome
from nokv.client.versions.branches.result import Followed
from nokv.client.versions.diff import Difference
from nokv.client.versions.fetching.result import Fetched
from nokv.client.versions.file_history import Generation
from nokv.client.versions.log_lineage import Lineage, Log, LogEntry
from nokv.client.versions.merging.results import Conflict, GitCommit, GitRepository, MergeResult
from nokv.client.versions.rewinding.rewind import Rewound
from nokv.client.versions.rewinding.states import CopyState
from nokv.client.versions.timeline import PathState, Timeline
from nokv.client.watch import Change, Watch
from nokv.wire.tls import TlsFiles

__all__ = [
    "AsyncClient",
    "AsyncReader",
    "AsyncTextReader",
    "AsyncTextWriter",
    "AsyncWriter",
    "Change",
    "ClientConfig",
    "Conflict",
    "CopyState",
    "Difference",
    "Draft",
    "Entry",
    "ExportResult",
    "Exported",
    "Fetched",
    "FileInfo",
    "Followed",
    "Generation",
    "GitCommit",
    "GitRepository",
    "Held",
    "Lineage",
    "Listed",
    "Log",
    "LogEntry",
    "Losses",
    "MergeResult",
    "Outcome",
    "PathState",
    "PinnedView",
    "Published",
    "RecentWrites",
    "Removal",
    "Restore",
    "Restored",
    "Retainer",
    "Rewound",
    "SnapshotView",
    "Space",
    "Timeline",
    "TlsFiles",
    "Watch",
    "connect",
]
