"""The steady work of a soak. Each activity is a generator that does one round for each `next`.

Names are never used twice, except where the history of a file is the subject. A round removes as
many files as it creates, and compares all bytes that it reads.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from contextlib import closing
from functools import partial
from itertools import count
from urllib.parse import urljoin

import requests
from tests.soak.rule import EARLY
from tests.soak.system import KEEP_S, USER, s3_client

import nokv
from nokv.server.worker.expired_copies import UPLOAD_NS

SIZES = (100, 4000, 20_000, 300_000)
"""Bodies in the metadata, in packs, and in objects of their own."""
ONE_LEADER = (0.22, EARLY[1]), (0.75, 1)
"""Node 1 leads in these parts of a run, so that the rule compares each node in the same role. The
second part is longer, because a step down may free what a leader has leaked."""


def files(system, rng):
    """Write, change, copy and trash files, under a schedule of snapshots and a lasting watch."""
    fs, kept = system.fs, deque()
    fs.schedules.set("/files", minutely=1)
    with fs.watch("/files") as watch:
        for n in count():
            path, data = f"/files/{n}", rng.randbytes(SIZES[n % len(SIZES)])
            fs.write_bytes(f"{path}.new", data)
            fs.append(f"{path}.new", b"end")
            fs.setxattr(f"{path}.new", f"user.{n}", b"value")
            fs.copy(f"{path}.new", path)
            fs.unlink(f"{path}.new")
            kept.append((path, data + b"end"))
            while not any(change.path == path for change in watch.take()):
                pass
            if len(kept) > 20:
                path, data = kept.popleft()
                assert fs.read_bytes(path) == data, path
                fs.trash.put(path)
            yield


def packs(system, rng):
    """Leave packs mostly dead, and fill the log with small bodies."""
    fs, kept = system.fs, deque()
    for n in count():
        bodies = {f"dead/{n}-{i}": rng.randbytes(4000 if i > 3 else 40_000) for i in range(80)}
        kept.append((f"/packs/{n}", data := rng.randbytes(40_000)))
        fs.publish(f"/packs/{n}", bodies | {"live": data})
        fs.remove_tree(f"/packs/{n}/dead")
        if len(kept) > 24:
            path, data = kept.popleft()
            assert fs.read_bytes(f"{path}/live") == data, path
            fs.remove_tree(path)
        yield


def versions(system, rng):
    """Take a snapshot, merge a clone and a private copy, revert a file, and roll a clone back."""
    fs = system.fs
    fs.write_bytes("/project/0", data := rng.randbytes(50_000))
    fs.write_bytes("/project/notes", notes := rng.randbytes(50_000))
    for n in count(1):
        fs.snapshots.create("/project", f"before-{n}", ttl_s=KEEP_S)
        generation = fs.stat("/project/notes").generation
        fs.write_bytes("/project/notes", data)
        assert generation in [one.generation for one in fs.history("/project/notes")]
        fs.revert("/project/notes", generation)
        assert fs.read_bytes("/project/notes") == notes
        assert fs.at(f"before-{n}").read_bytes(f"/project/{n - 1}") == data
        if n % 2:
            fs.clone("/project", copy := f"/clone-{n}", keep_base=True)
        else:
            copy = fs.runs.start("/project", f"run-{n}").copy
        fs.unlink(f"{copy}/{n - 1}")
        fs.write_bytes(f"{copy}/{n}", data := rng.randbytes(50_000))
        if n % 2:
            fs.merge(copy, "/project", keep_s=KEEP_S)
            fs.snapshots.create(copy, f"clone-{n}", ttl_s=KEEP_S)
            fs.unlink(f"{copy}/{n}")
            fs.rollback(copy, f"clone-{n}", keep_s=KEEP_S)
            assert fs.read_bytes(f"{copy}/{n}") == data
            fs.workspaces.delete(copy)
        else:
            fs.runs.merge(f"run-{n}", keep_s=KEEP_S)
            fs.runs.discard(f"run-{n}")
        assert fs.read_bytes(f"/project/{n}") == data
        yield


def drafts(system, rng):
    """Commit a checkpoint, which removes the oldest one, and discard a draft."""
    fs = system.fs
    for n in count():
        draft = fs.checkpoints.begin("/runs/job", n)
        fs.write_bytes(f"{draft.path}/weights", data := rng.randbytes(200_000))
        fs.checkpoints.commit(draft, fields={"loss": rng.random()}, keep=3)
        assert fs.read_bytes(f"{draft.target}/weights") == data
        draft = fs.drafts.begin(f"/runs/{n}")
        fs.write_bytes(f"{draft.path}/weights", data)
        fs.drafts.discard(draft)
        yield


def sessions(system, rng):
    """Connect with a token, watch, lock, read a removed file, and close."""
    token = system.fs.tokens.create("sessions", write="/clients", user=USER, expires_s=None)
    for n in count():
        path, data = f"/clients/{n}", rng.randbytes(50_000)
        with nokv.connect_sync(token=token.secret) as fs, fs.watch("/clients") as watch:
            fs.write_bytes(path, data)
            assert watch.take(1)
            with fs.lock(path), fs.pinned("/clients") as view:
                assert view.read_bytes(path) == data, path
            with fs.open(path) as file:
                fs.unlink(path)
                assert file.read() == data, path
        yield


def killed_clients(system, _rng):
    """Let a client die, and wait for its lock."""
    system.fs.create("/clients/killed", mode=0o666)
    while True:
        ended = subprocess.run([sys.executable, "-m", "tests.soak.killed"], check=False)
        assert ended.returncode == -signal.SIGKILL
        with system.fs.lock("/clients/killed"):
            assert not system.fs.exists("/clients/never")
        yield


def tokens(system, rng):
    """Use a new token at the gateway. One in four expires, and the others are revoked."""
    for n in count():
        name, data = f"token-{n}", rng.randbytes(50_000)
        token = system.fs.tokens.create(name, write="/objects", user=USER, expires_s=30)
        with closing(s3_client(system.gateway.environment(token.secret))) as s3:
            s3.put_object(Bucket="objects", Key=name, Body=data)
            assert s3.get_object(Bucket="objects", Key=name)["Body"].read() == data, name
            s3.delete_object(Bucket="objects", Key=name)
        if n % 4:
            system.fs.tokens.revoke(name)
        yield


def objects(system, rng):
    """Put, list and delete at the gateway. Complete, abort or abandon a multipart upload."""
    fs = system.fs
    token = fs.tokens.create("objects", write="/objects", user=USER, expires_s=None)
    s3 = s3_client(system.gateway.environment(token.secret))
    for n in count():
        key, data = {"Bucket": "objects", "Key": f"{n}/object"}, rng.randbytes(SIZES[n % 4])
        s3.put_object(**key, Body=data)
        upload = key | {"UploadId": s3.create_multipart_upload(**key)["UploadId"]}
        etag = s3.upload_part(**upload, PartNumber=1, Body=(part := rng.randbytes(100_000)))["ETag"]
        if n % 3 == 0:
            parts, data = {"Parts": [{"PartNumber": 1, "ETag": etag}]}, part
            s3.complete_multipart_upload(**upload, MultipartUpload=parts)
        elif n % 3 == 1:
            s3.abort_multipart_upload(**upload)
        else:  # no setting shortens the week after which the worker removes it
            name = upload["UploadId"].partition(".")[0]
            path = f"/.nokv/token-{token.info.label}/s3-{token.info.uid}/{name}"
            fs.utime(path, mtime_ns=time.time_ns() - UPLOAD_NS)
        assert s3.get_object(**key)["Body"].read() == data, key
        assert s3.list_objects_v2(Bucket="objects", Prefix=f"{n}/")["KeyCount"] == 1
        s3.delete_object(**key)
        yield


def mount(name, system, rng):
    """Fill a directory in a mount, and remove an old one. Another client removes one in eight."""
    top, kept = system.folder / name, deque()
    for n in count():
        (folder := top / str(n)).mkdir()
        bodies = {f"{n}-{size}": rng.randbytes(size) for size in SIZES}
        for file, data in bodies.items():
            assert not (folder / file).exists()
            (folder / f"{file}.new").write_bytes(data)
            (folder / f"{file}.new").rename(folder / file)
        (folder / "symlink").symlink_to(file)
        (folder / "link").hardlink_to(folder / file)
        with (folder / "scratch").open("w+b", buffering=0) as scratch:
            fcntl.lockf(scratch, fcntl.LOCK_EX)
            scratch.write(data[:50_000])
            os.fsync(scratch)
            (folder / "scratch").unlink()
            assert os.pread(scratch.fileno(), 50_000, 0) == data[:50_000]
        assert system.fs.read_bytes(f"/{name}/{n}/link") == data
        kept.append((folder, bodies))
        if len(kept) > 10:
            folder, bodies = kept.popleft()
            for file, data in bodies.items():
                with (folder / file).open("rb") as old:
                    os.posix_fadvise(old.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    assert old.read() == data, old.name
            if n % 8:
                shutil.rmtree(folder)
            else:
                system.fs.remove_tree(f"/{name}/{folder.name}")
        yield


def console(system, rng):
    """Sign in, review a private copy, download a file, and open the other pages."""
    fs = system.fs
    for n in count():
        path, data = f"/runs/shown-{n}", json.dumps({"loss": rng.random()}).encode()
        fs.publish(path, {"metrics.json": data})
        copy = fs.runs.start(path, f"shown-{n}").copy
        fs.write_text(f"{copy}/metrics.json", "{}")
        pages = "/", f"/review?copy=shown-{n}", "/runs", "/cluster", "/files/trash?path=/files"
        pages += f"/files?path={path}", f"/files/history?path={path}", "/files/snapshots?path=/"
        with requests.Session() as browser:
            browser.trust_env = False
            for page in (system.link, *pages, f"/files/raw?path={path}/metrics.json"):
                answer = browser.get(urljoin(system.link, page))
                assert answer.ok, f"{page}: {answer.status_code} {answer.text}"
            assert answer.content == data
        fs.runs.discard(f"shown-{n}")
        fs.remove_tree(path)
        yield


def leaders(system, _rng):
    """Hand the leadership to the next node. A restart would hide the leaks of its processes."""

    async def transfer(node):
        async with system.cluster.admin() as admin:
            await admin.transfer(node)

    while True:
        leader = system.cluster.leader()
        if not any(start <= system.progress <= end for start, end in ONE_LEADER):
            asyncio.run(transfer(leader % 3 + 1))
        elif leader != 1:
            asyncio.run(transfer(1))
        yield


ACTIVITIES = {
    "files, trash and watch": (2, files),
    "packs": (5, packs),
    "snapshots, merges and history": (10, versions),
    "drafts": (10, drafts),
    "sessions and locks": (5, sessions),
    "killed clients": (30, killed_clients),
    "tokens": (15, tokens),
    "multipart uploads": (4, objects),
    "cached mount": (5, partial(mount, "cached")),
    "write-back mount": (5, partial(mount, "write-back")),
    "console": (5, console),
    "leadership": (47, leaders),
}
"""The seconds from one round to the next, and the generator."""
