"""`nokv doctor --store`: check what NoKV assumes of a store, without a cluster."""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from nokv.concurrency.tasks import shielded
from nokv.errors import ConfigError, ObjectMissing, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.azure.settings import read_credentials
from nokv.objects.interface import DELETE_NAMES_MAX, LIST_NAMES_MAX
from nokv.objects.layout import (
    BLOCKS_PREFIX,
    PLACES,
    PROBES_PREFIX,
)
from nokv.objects.presign import Presigner, probe
from nokv.objects.retry import RetryingStore, RetryPolicy
from nokv.objects.s3 import lifecycle
from nokv.objects.s3.boto_client import BotoClient
from nokv.objects.s3.bucket_urls import GOOGLE, without_bucket
from nokv.objects.stores.azure import AzureStore
from nokv.objects.stores.open import Location, open_plain
from nokv.objects.stores.s3 import S3Store
from nokv.types.encryption import kms_key_flaw
from nokv.types.limits import BLOCK_BYTES
from nokv.types.sources import Source
from nokv.types.values import Volume

ROUNDS: Final = 10
RACERS: Final = 8
AT_ONCE: Final = 16
BLOCKS: Final = 16
FIRST_S: Final = 8.0
"""The deadline of the first request, which shows a wrong endpoint."""
URL_LIFE_S: Final = 300

Verdict = tuple[str, str]
"""A level, and what was found."""


class Finding(NamedTuple):
    """The result of one check. Its level is "ok", "warning" or "failure"."""

    level: str
    subject: str
    text: str
    advice: str = ""


class _Broken(Exception):
    """The store has given a wrong answer."""


def _expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise _Broken(otherwise)


async def run(
    place: Location, kms_key: str, on_finding: Callable[[Finding], None], *, is_thorough: bool
) -> None:
    """Check a store below a new prefix, and remove the objects of the check.

    Raises:
        NokvError: the options do not describe a bucket.
    """
    if place.kind == "local":
        hint = f"for a directory, run: nokv doctor --dir {Path(place.bucket)}"
        raise ConfigError("--store checks a bucket", hint=hint)
    if flaw := kms_key_flaw(kms_key, place.kind):
        raise ConfigError(flaw, hint="correct --kms-key")
    checks = _Checks(place, kms_key)
    try:
        async for finding in checks.findings(is_thorough=is_thorough):
            on_finding(checks.without_secrets(finding))
    finally:
        on_finding(checks.without_secrets(await checks.clean_up()))


async def _each(names: Sequence[str], work: Callable[[str], Awaitable[object]]) -> None:
    """Work on several names at once. No request is under way afterwards, even after Ctrl-C."""
    left = list(names)

    async def worker() -> None:
        try:
            while left:
                await work(left.pop())
        finally:
            left.clear()

    workers = asyncio.gather(*(worker() for _ in range(AT_ONCE)), return_exceptions=True)
    try:
        await shielded(workers)
    finally:
        left.clear()
        errors = await workers
    for error in filter(None, errors):
        raise error


class _Checks:
    def __init__(self, place: Location, kms_key: str) -> None:
        self._place, self._kms_key = place, kms_key
        self._prefix = f"{place.prefix}{PROBES_PREFIX}doctor-{secrets.token_hex(8)}/"
        open_plain(place)  # its errors name the given prefix
        own = Volume(
            "",
            place.kind,
            endpoint=place.endpoint,
            bucket=place.bucket,
            prefix=self._prefix,
            region=place.region,
        )
        plain = open_plain(own, kms_key=kms_key)
        assert isinstance(plain, S3Store | AzureStore)
        self._plain, self._store = plain, RetryingStore(plain)
        self._names: set[str] = set()
        """The objects that may exist."""
        self._many = [f"{BLOCKS_PREFIX}{n // 100:02}/{n:04}" for n in range(LIST_NAMES_MAX + 50)]
        self._trusts_conditions = isinstance(plain, AzureStore)
        """Whether nodes would rely on a conditional write that works without a race."""

    async def findings(self, *, is_thorough: bool) -> AsyncIterator[Finding]:
        checks = {
            "access": (self._access, "no volume could start"),
            "reads after a write": (self._reads, "readers would not find new files"),
            "listings after a write": (self._listings, "a restore could miss the last changes"),
            "ranges": (self._ranges, "reads of small files and of parts would fail"),
            "presigned URLs": (self._presigned, "clients with tokens could not read or write"),
            "conditional writes": (self._conditions, "a token could overwrite a published file"),
            "paging": (self._paging, "a restore and the collector would miss objects"),
            "deletion": (self._deletion, "the collector would free no space, or destroy files"),
            "encryption": (self._encryption, "file contents would be stored without the key"),
            "lifecycle rules": (self._lifecycle, "old files would be lost or unreadable"),
            "versioning": (self._versioning, "the collector would free no space"),
            "throughput": (self._throughput, "large files could not be stored or read"),
        }
        if not self._kms_key:
            del checks["encryption"]
        for subject, (check, harm) in checks.items():
            try:
                (level, text), advice = await check(), ""
            except _Broken as error:
                level, text, advice = "failure", str(error), harm
            except ObjectStoreError as error:
                level, text = "failure", error.message
                advice = f"{harm}; {error.hint}" if error.hint else harm
            yield Finding(level, subject, text, advice)
            if not is_thorough or (subject, level) == ("access", "failure"):
                return

    async def clean_up(self) -> Finding:
        names, left = sorted(self._names), ""
        try:
            for start in range(0, len(names), DELETE_NAMES_MAX):
                await self._delete(names[start : start + DELETE_NAMES_MAX])
            if names and (await self._store.list("", limit=1)).objects:
                left = "they are still listed"
        except ObjectStoreError as error:
            left = error.message
        finally:
            await self._store.close()
        text = f"about {self._plain.requests}, below {self._prefix}"
        if left:
            return Finding("failure", "requests", f"{text}; objects remain: {left}", "remove them")
        return Finding("ok", "requests", text)

    def without_secrets(self, finding: Finding) -> Finding:
        """Return a finding that can be published. A server's message may quote the request."""
        hidden = [one for name, one in read_credentials("").items() if name != "credential_type"]
        if isinstance(self._plain, S3Store):
            with suppress(ObjectStoreError):
                hidden += filter(None, self._plain.settings.last_keys or ())
        patterns = [rf"(?<!\w){re.escape(one)}(?!\w)" for one in hidden]
        patterns += [r"(?<=://)[^/\s]+(?=@)", r"(?i:(?<=signature=)|(?<=sig=))[^&\s]+"]
        return finding._replace(text=re.sub("|".join(patterns), "***", finding.text))

    async def _put(self, name: str, data: bytes = b"x") -> None:
        self._names.add(name)
        await _each([name], lambda _: self._store.put(name, data))

    async def _delete(self, names: Sequence[str]) -> None:
        for error in (await self._store.delete(names)).values():
            raise error

    async def _exists(self, name: str) -> bool:
        try:
            await self._store.get(name)
        except ObjectMissing:
            return False
        return True

    async def _list(self, prefix: str, after: str = "") -> list[str]:
        names: list[str] = []
        while True:
            page = await self._store.list(prefix, names[-1] if names else after)
            names += [one.name for one in page.objects]
            if not page.more or len(names) > 2 * len(self._many):
                return names

    async def _access(self) -> Verdict:
        try:
            await RetryingStore(self._plain, RetryPolicy(FIRST_S)).list(BLOCKS_PREFIX)
        except ObjectStoreError as error:
            error.hint = error.hint or "check --store, and that --endpoint names only the server"
            raise
        if isinstance(self._plain, AzureStore):
            await self._store.ensure_bucket()
        try:
            await self._put("first")
        except ObjectStoreError as error:
            if not isinstance(error, ObjectStoreUnavailable):
                self._names.clear()
            raise
        _expect(await self._store.get("first") == b"x", "an object came back with other bytes")
        return "ok", "it lists, stores and reads objects"

    async def _reads(self) -> Verdict:
        puts_s, gets_s = [], []
        for name in (f"new/{number}" for number in range(ROUNDS)):
            _expect(not await self._exists(name), "it returns an object that nobody stored")
            data, begun_s = os.urandom(4096), time.perf_counter()
            await self._put(name, data)
            stored_s = time.perf_counter()
            _expect(await self._store.get(name) == data, "an object came back with other bytes")
            gets_s.append(time.perf_counter() - stored_s)
            puts_s.append(stored_s - begun_s)
            _expect((await self._store.head(name)).length == len(data), "it reports a wrong size")
            await self._put(name, data)  # as a retry does
        put_ms, get_ms = (1e3 * statistics.median(one) for one in (puts_s, gets_s))
        return "ok", f"4 KiB take {put_ms:.1f} ms to write and {get_ms:.1f} ms to read (medians)"

    async def _listings(self) -> Verdict:
        for name in (f"listed/{number}" for number in range(ROUNDS)):
            await self._put(name)
            _expect(name in await self._list("listed/"), "a listing lacks a new object")
        return "ok", "they show a new object at once"

    async def _ranges(self) -> Verdict:
        await self._put("ranges", data := os.urandom(100_000))
        for offset, length in (0, 1), (1, 70_000), (99_999, 1), (0, 100_000), (5000, 10):
            found = await self._store.get("ranges", offset, length)
            _expect(found == data[offset : offset + length], "a range has wrong bytes")
        if isinstance(self._plain, S3Store) and self._plain.lacks_ranges:
            return "warning", "they are not supported, so each read fetches up to 4 MiB"
        return "ok", "they have the right bytes"

    async def _presigned(self) -> Verdict:
        if isinstance(self._plain, AzureStore):
            return "warning", "not used on Azure, so nodes proxy all bytes of tokens"
        presigner = await asyncio.to_thread(Presigner, self._plain, URL_LIFE_S)
        flaws = await probe(self._store, presigner, self._count)
        if flaws.put:
            what = "all bytes" if flaws.get else "the uploads"
            return "warning", f"the store {flaws.put}, so nodes proxy {what} of tokens"
        self._trusts_conditions = True
        return "ok", "it enforces their range, length and expiry"

    def _count(self) -> None:
        self._plain.requests += 1

    async def _conditions(self) -> Verdict:
        seen: set[tuple[str, bytes]] = set()
        fallback = "so the uploads of tokens pass through the leader"

        async def create(name: str) -> None:
            self._names.add(name)
            with suppress(ObjectStoreUnavailable):  # AWS may turn a racer away
                await self._plain.create(name, os.urandom(65536))
                seen.add((name, bytes(await self._store.get(name))))

        try:
            await create("once")
            await create("once")
        except ObjectStoreError as error:
            return "warning", f"they are refused ({error.message}), {fallback}"
        if len(seen) != 1:
            return "warning", f"they do not work, {fallback}"
        for number in range(ROUNDS):
            await _each([f"race/{number}"] * RACERS, create)
        _expect(len(seen) > 1, "no writer won a race")
        if len(seen) == len(dict(seen)):
            return "ok", f"one of {RACERS} writers won, in each of {len(seen) - 1} races"
        _expect(not self._trusts_conditions, "several writers won a race")
        return "warning", f"several writers won a race, {fallback}"

    async def _paging(self) -> Verdict:
        many = self._many
        await _each(many, self._put)
        found = await self._list(BLOCKS_PREFIX)
        _expect(sorted(found) == many, f"it lists {len(found)} names for {len(many)} objects")
        _expect(found == many, "a listing is not in order")
        rest = await self._list(BLOCKS_PREFIX, many[middle := len(many) // 2])
        _expect(rest == many[middle + 1 :], "a listing that starts in the middle is wrong")
        return "ok", f"it lists {len(many)} objects in order, also from the middle"

    async def _deletion(self) -> Verdict:
        gone, kept = self._many[:DELETE_NAMES_MAX], self._many[DELETE_NAMES_MAX:]
        await self._delete(gone)
        left = set(await self._list(BLOCKS_PREFIX))
        _expect(left.isdisjoint(gone) and not await self._exists(gone[0]), "deleted objects remain")
        self._names.difference_update(gone)
        _expect(left >= self._names.intersection(kept), "other objects have disappeared")
        await self._delete([gone[0], kept[0]])
        _expect(not await self._exists(kept[0]), "a missing object stops a bulk deletion")
        if isinstance(self._plain, S3Store) and self._plain.lacks_bulk_deletion:
            return "warning", "there is no bulk deletion, so each object takes a request"
        return "ok", f"it deletes {len(gone)} objects in bulk"

    def _call(self, method: str, **arguments: str) -> Any:  # noqa: ANN401 - botocore's
        store = self._plain
        assert isinstance(store, S3Store)
        self._count()
        place = Source(endpoint=store.endpoint, bucket=store.bucket, prefix="", region=store.region)
        with closing(BotoClient(place, store.settings, attempts=2)) as client:
            return client.call(method, "read", store.bucket, **arguments)

    async def _encryption(self) -> Verdict:
        found = await asyncio.to_thread(self._call, "head_object", Key=self._prefix + "first")
        _expect(found.get("ServerSideEncryption", "").startswith("aws:kms"), "it ignores the key")
        return "ok", "it encrypts new objects with KMS"

    async def _lifecycle(self) -> Verdict:
        by_hand = "make sure that none deletes or archives the volume's objects"
        if isinstance(self._plain, AzureStore):
            return "warning", f"not checked: the blob service does not show them; {by_hand}"
        try:
            found = await asyncio.to_thread(self._call, "get_bucket_lifecycle_configuration")
        except ObjectStoreError as error:
            if "NoSuchLifecycleConfiguration" not in error.message:
                return "warning", f"not checked: {error.message}; {by_hand}"
            found = {}
        if not all("Status" in one for one in found.get("Rules", ())):  # as at Google
            return "warning", f"not checked: the rules do not have the form of S3; {by_hand}"
        prefixes = [self._place.prefix + one for one in PLACES]
        rules = [one for one in found.get("Rules", ()) if lifecycle.applies(one, prefixes)]
        _expect(not (harm := "; ".join(_harm(rules))), harm)
        if (
            unknown := {one for rule in rules for one in lifecycle.classes(rule)}
            - lifecycle.READABLE
        ):
            names = ", ".join(sorted(unknown))
            return "warning", f"objects move to {names}; make sure that they remain readable there"
        return "ok", "none deletes or archives the volume's objects"

    async def _versioning(self) -> Verdict:
        cost = "deleted files take space until a rule expires their old versions"
        if isinstance(self._plain, AzureStore):
            return "warning", f"not checked: if it or soft deletion is on, {cost}"
        try:
            found = await asyncio.to_thread(self._call, "get_bucket_versioning")
        except ObjectStoreError as error:
            return "warning", f"not checked: {error.message}; if it is on, {cost}"
        if found.get("Status") == "Enabled":
            return "warning", f"it is on, so {cost}; so do the objects of this check"
        if without_bucket(self._place.endpoint).startswith(GOOGLE):
            return "warning", "it is off; turn off soft delete too, or Google bills deleted objects"
        return "ok", "it is off, so a deletion frees space"

    async def _throughput(self) -> Verdict:
        data, rates = os.urandom(BLOCK_BYTES), []

        async def put(name: str) -> None:
            await self._put(name, data)

        async def get(name: str) -> None:
            _expect(bytes(await self._store.get(name)) == data, "a block has wrong bytes")

        for work in put, get:
            begun_s = time.perf_counter()
            await _each([f"large/{number}" for number in range(BLOCKS)], work)
            rates.append(
                f"{BLOCKS * BLOCK_BYTES / 2**20 / (time.perf_counter() - begun_s):.1f} MiB"
            )
        return "ok", f"{rates[0]}/s up and {rates[1]}/s down, with {BLOCKS} blocks at once"


def _harm(rules: Sequence[lifecycle.Rule]) -> Iterator[str]:
    for rule in rules:
        if lifecycle.deletes(rule) or lifecycle.classes(rule) & lifecycle.ARCHIVES:
            verb = "deletes" if lifecycle.deletes(rule) else "archives"
            yield f"rule {rule.get('ID', '')!r} {verb} the volume's objects"
