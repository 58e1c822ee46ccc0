"""Give a new file the rights and attributes of the one that it replaces, or narrower rights."""

from __future__ import annotations

from contextlib import suppress

from nokv.client.inner import Components, rights_ops
from nokv.errors import PermissionDenied
from nokv.gateway.namespace.buckets import Bucket
from nokv.types.commands import InnerOp, SetXattr
from nokv.types.s3 import MARKS
from nokv.types.values import ACCESS_LIST, Attr


async def inherited(bucket: Bucket, names: Components, old: Attr) -> list[InnerOp]:
    """Return the operations for the token's new file at a path that now leads to `old`."""
    at, caller, ops = bucket.at(names), bucket.core.caller, list[InnerOp]()
    found = await bucket.xattr_names(names)
    with suppress(PermissionDenied):
        for name in sorted({*found} - {*MARKS, ACCESS_LIST}):
            ops.append(SetXattr(at, name, await bucket.xattr(names, name)))
    acl = await bucket.xattr(names, ACCESS_LIST) if ACCESS_LIST in found else b""
    return ops + rights_ops(at, caller, old, acl)
