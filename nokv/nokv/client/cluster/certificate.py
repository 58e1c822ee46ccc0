"""Warns before the certificate of a running client expires, and switches to a renewed one."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import suppress
from typing import Final

from nokv.client.cluster.credential import Credential
from nokv.wire.tls import (
    EXPIRY_WARN_S,
    TlsFiles,
    authorities_expire_s,
    client_context,
    client_expires_s,
    expiry_warning,
)

CHECK_S: Final = 60.0
REMIND_S: Final = 86_400.0

log = logging.getLogger("nokv.client")


async def follow_certificate(credential: Credential, files: TlsFiles, expires_s: float) -> None:
    """Check the files until this is cancelled. `expires_s` is that of the certificate in use.

    Nodes report the certificate of a connection, so only a new connection ends their warning.
    """
    remind_s = 0.0
    while True:
        await asyncio.sleep(CHECK_S)
        if expires_s - time.time() < EXPIRY_WARN_S:
            with suppress(OSError):  # the files have expired, or are half written
                renewed_s = await asyncio.to_thread(client_expires_s, files)
                if expires_s < renewed_s < math.inf:
                    credential.tls = await asyncio.to_thread(client_context, files)
                    credential.disconnect()
                    expires_s = renewed_s
        if time.monotonic() >= remind_s:
            remind_s = time.monotonic() + REMIND_S
            authority_s = await asyncio.to_thread(authorities_expire_s, files.ca)
            for path, end_s in (files.cert, expires_s), (files.ca, authority_s):
                if text := expiry_warning(end_s):
                    log.warning("the certificate in %s %s: replace it", path, text)
