"""A client that dies with a lock, a pin, a watch, a draft and an unpublished upload."""

import os
import signal

import nokv

if __name__ == "__main__":
    fs = nokv.connect_sync(config=nokv.ClientConfig(session_ttl_s=10))
    draft = fs.drafts.begin("/clients/never", ttl_s=10)
    fs.write_bytes(f"{draft.path}/part", bytes(50_000))
    with fs.lock("/clients/killed"), fs.pinned("/clients"), fs.watch("/clients"):
        fs.write_bytes(
            "/clients/never",
            bytes(300_000),
            progress=lambda *_: os.kill(os.getpid(), signal.SIGKILL),
        )
