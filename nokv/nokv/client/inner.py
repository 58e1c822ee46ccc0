"""Everything beyond the SDK that the mount, the agents, fsspec and torch may use of the client.

They import `nokv.client` for public names, this module, and no other one of the client. None of
these names is promised to programs outside this repository.

Most functions take a `Core`, which is the client's part for one shard, and the `Options` of a
handle:

    attr = (await ask(core, options, GetAttr(at("/a")), AttrReply)).attr     # one read
    result = await change(core, options, op)                                 # one command

    async def write(there: Core) -> Result:                                  # several steps
        async with uploading(there, options) as upload:
            await upload.upload(data)
            return checked(await upload.publish(upload.op(parent, name, mode)))

    result = await on_shard(core, options, parent, write, ask=True)
"""

# ruff: noqa: F401, I001 - the imports are the interface, grouped by subject
# mypy: implicit-reexport

# Reads and commands.
from nokv.client.versions.merging.ignored_files import by_folder
from nokv.client.versions.review.order import merge_warnings
from nokv.client.versions.trees import is_in_repository
from nokv.client.versions.merging.merger import base_tree
from nokv.client.cluster.calls import ask, change, query, query_version
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.cluster.calls import count_volume, with_placed
from nokv.client.cluster.clock import boot_ns
from nokv.client.cluster.core import Core
from nokv.client.cluster.lock_waits import after_recall
from nokv.client.cluster.options import Options
from nokv.client.readonly import SNAPSHOTS, MountedSnapshot, choose_snapshot, find_past, snapshot_in
from nokv.client.cluster.session import Session
from nokv.client.cluster.token_renewal import continue_token, token_left_s
from nokv.client.connect import Connecting, find_cluster
from nokv.wire.codec import checked, expect

# Paths and entries.
from nokv.client import reserved
from nokv.client.cluster.confine import inside
from nokv.client.entries import SKIPPED, attr_of, entry_of, file_type, has_magic, is_same, matcher
from nokv.client.entries import INO_BIT, st_ino
from nokv.client.paths import AnyPath, Components, at, components, join, split
from nokv.client.paths import decode_name, encode_name
from nokv.client.paths import plain_path, shown_path
from nokv.client.incomplete_mark import write_back_of

# Reading contents.
from nokv.client.files.umask import HAS_DEFAULT_ACL
from nokv.client.files.read import EAGER_CHUNKS, OpenBody, look_up, open_body, read_at
from nokv.client.files.prefetch import Named, note_miss
from nokv.client.files.read import read_cached, read_inline, read_mapped
from nokv.client.files.read import BodyView, open_known
from nokv.client.files.file_objects import check_fits_memory
from nokv.client.files.read_many import File, Group, group, plan, read_group

# Writing contents.
from nokv.client.buckets.copy_into_volume import Copier
from nokv.client.copying.copy_file import copy_unchanged
from nokv.client.copying.ranges import Origin, Range, join_ranges
from nokv.client.copying.s3_labels import verified_etag
from nokv.client.shell.move_between_shards import clone_anywhere, is_clonable, move, must_remain
from nokv.client.files.compaction import TRIES, compact_range, compact_later
from nokv.client.files.range_packing import pack
from nokv.client.files.segmented_upload import SEGMENT_BYTES
from nokv.client.files.kept_rights import rights_ops
from nokv.client.files.stage import staged
from nokv.client.files.upload import BodyUpload, Carried, propose_uploads, uploading

# Handles, and their constants.
from nokv.client.fs import DIRECTORY_MODE, NOW
from nokv.client.fields import FIELDS
from nokv.client.reads import ReadHandle, report_skipped
from nokv.client.versions.checkouts.scan import check_checkout, has_changed_since
from nokv.client.versions.git.asking import SYSTEM_PATH, ask_git, rules_file
from nokv.client.versions.git.layout import is_setting_of_tree
from nokv.client.restoring.listing import Listing
from nokv.client.versions.timeline import replaced_by_link
from nokv.client.versions.moments import list_moments, list_retained
from nokv.client.versions.private_copies import Run, RunStatus
from nokv.client.versions.branches.naming import copy_name
from nokv.client.versions.git.own_repository import OwnRepository
from nokv.client.versions.rewinding.records import Cause, state_name
from nokv.client.versions.rewinding.states import QUIET_S, CopyStates
from nokv.client.versions.snapshots import Snapshots, stat_below
from nokv.client.watch import Watch

# Reviews.
from nokv.client.files.watchers import merging, replacing
from nokv.client.versions.merging.expectations import DIGITS
from nokv.client.versions.merging.results import GitRepository
from nokv.client.versions.review.lines import Hunk, hunks, split_lines, unified_hunks
from nokv.client.versions.review.order import Ordered, in_review_order
from nokv.client.versions.review.patch import Omitted, patch
from nokv.client.versions.trees import Tree, is_directory

# Without `await`.
from nokv.client.sync import Client, Connection, SyncReadHandle, run_with
from nokv.client.sync_files import READ_BUFFER_BYTES, BufferedFile, ReaderFile, open_file
from nokv.client.sync_files import PublishingFile, TextWriterFile, WriterFile

# Training.
from nokv.client.arguments import Fields
from nokv.client.fields import decode_fields, encode_fields
from nokv.client.pieces.read import Piece, read_pieces
from nokv.client.pieces.write import SHARED_BYTES_MIN, earlier_ranks, has_damage, write_pieces
from nokv.client.sync import own_client
from nokv.client.training import leases
from nokv.client.training.checkpoints import check_retention, step_path
from nokv.client.training.large_jobs import job_ranks, prepare_save, preparing_delay_s
from nokv.client.datasets.dataset_files import OUTAGE_S, DatasetFiles
