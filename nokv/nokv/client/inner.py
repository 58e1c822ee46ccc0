"""Everything beyond the SDK that the mount, the agents and fsspec may use of the client.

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
from nokv.client.cluster.calls import ask, change, on_shard, query, query_version
from nokv.client.cluster.calls import count_volume, with_placed
from nokv.client.cluster.clock import boot_ns
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.connect import Connecting, find_cluster
from nokv.wire.codec import checked, expect

# Paths and entries.
from nokv.client import reserved
from nokv.client.cluster.confine import inside
from nokv.client.entries import SKIPPED, entry_of, file_type, has_magic, is_same, matcher
from nokv.client.paths import AnyPath, Components, at, components, join, split
from nokv.client.paths import decode_name, encode_name
from nokv.client.reads import shown_path
from nokv.client.views import plain_path
from nokv.client.incomplete import write_back_of

# Reading contents.
from nokv.client.files.bodies import EAGER_CHUNKS, OpenBody, look_up, open_body, read_at
from nokv.client.files.bodies import read_inline, read_mapped
from nokv.client.files.bodies import BodyView, open_known
from nokv.client.files.file_objects import check_fits_memory
from nokv.client.files.many import File, Group, group, plan, read_group

# Writing contents.
from nokv.client.buckets.copying import Copier
from nokv.client.copies import Origin, copy_unchanged
from nokv.client.moving import clone_anywhere, is_clonable, move
from nokv.client.files.compaction import TRIES, fold, tidy
from nokv.client.files.packing import pack
from nokv.client.files.segments import SEGMENT_BYTES
from nokv.client.files.upload import BodyUpload, propose_uploads, uploading

# Handles, and their constants.
from nokv.client.fs import DIRECTORY_MODE, FIELDS, NOW
from nokv.client.reads import BELOW_FORMAT, PAGE, ReadHandle, report_skipped
from nokv.client.runs import Run
from nokv.client.views import Snapshots
from nokv.client.watch import Watch

# Without `await`.
from nokv.client.sync import Client, Connection, run_with
from nokv.client.syncfiles import READ_BUFFER_BYTES, BufferedFile, ReaderFile, open_file
from nokv.client.syncfiles import PublishingFile, TextWriterFile, WriterFile
