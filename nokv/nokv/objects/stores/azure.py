"""The object store in a container of Azure Blob Storage."""

from __future__ import annotations

import asyncio
import importlib
import os
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreUnavailable,
)
from nokv.objects.azure.errors import CREDENTIALS_HINT, blames_credentials, typed_error
from nokv.objects.azure.settings import (
    account_of,
    check_container,
    credentials_in_file,
    read_credentials,
)
from nokv.objects.interface import (
    DELETE_NAMES_MAX,
    LIST_NAMES_MAX,
    OBJECT_BYTES_MAX,
    Data,
    ObjectInfo,
    Page,
    check_name,
    check_prefix,
    volume_prefix,
)
from nokv.objects.layout import PROBES_PREFIX
from nokv.objects.s3.errors import Refused, answer_in, parse_answer
from nokv.objects.s3.fork_safety import import_obstore
from nokv.objects.s3.interpreter_lock import LockSharing
from nokv.objects.s3.obstore_client import CONNECT_TIMEOUT_S, REQUEST_TIMEOUT, unusable_settings
from nokv.objects.stores.memory import exact_range
from nokv.objects.stores.paging import Listings, info_of
from nokv.objects.stores.single_deletions import delete_each
from nokv.settings.variables import AZURE_VARIABLES

if TYPE_CHECKING:
    from nokv.objects.s3.presigned_client import HttpClient

_Obstore: TypeAlias = Any
T = TypeVar("T")

BATCH_MAX: Final = 256
"""The limit of Blob Batch."""

SIGNED: Final = timedelta(minutes=15)
"""The life of the signature for one deletion."""


class AzureStore:
    """An `ObjectStore` in a container, or below a prefix of it.

    Use it from one event loop. A forked process needs a store of its own.

    Raises:
        InvalidArgument: the container, prefix or endpoint is invalid.
    """

    def __init__(self, container: str, *, endpoint: str, prefix: str = "") -> None:
        self._container = check_container(container)
        self._account = account_of(endpoint)
        self._endpoint = endpoint.rstrip("/")
        self._prefix = volume_prefix(prefix)
        self._listings = Listings(self._prefix)
        self._in_flight = LockSharing()
        self._opening = asyncio.Lock()
        self._client: _Obstore = None
        self._credentials: dict[str, str] = {}
        self._is_from_file = self._has_worked = False
        self._http: HttpClient | None = None
        self.requests = 0

    async def put(self, name: str, data: Data) -> None:
        """Store an object with one Put Blob."""
        key = self.key_of(name)
        assert len(data) <= OBJECT_BYTES_MAX
        await self._ask("put", name, lambda to: to.put_async(key, data, use_multipart=False))

    async def create(self, name: str, data: Data) -> None:
        """Store an object unless it exists."""
        key = self.key_of(name)

        async def request(client: _Obstore) -> None:
            try:
                await client.put_async(key, data, mode="create", use_multipart=False)
            except Exception as error:
                if answer_in(error).code not in ("BlobAlreadyExists", "ConditionNotMet"):
                    raise

        await self._ask("put", name, request)

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> Data:
        """Return a range of an object with one Get Blob."""
        assert offset >= 0
        assert length is None or length > 0
        key = self.key_of(name)

        def check(size: int) -> None:
            if size > OBJECT_BYTES_MAX:
                raise ObjectCorrupt(f"get {name}: {size} bytes are more than any block has")

        async def request(client: _Obstore) -> Data:
            if length is None:
                found = await client.get_async(key)
                check(found.range[1])
                return exact_range("get", name, memoryview(await found.bytes_async()), offset, None)
            check(length)
            data = await client.get_range_async(key, start=offset, length=length)
            if len(data) != length:
                raise ObjectCorrupt(f"get {name}: {len(data)} of {length} bytes at {offset}")
            return memoryview(data)

        return await self._ask("get", name, request)

    async def head(self, name: str) -> ObjectInfo:
        """Return an object's size and time."""
        key = self.key_of(name)

        async def request(client: _Obstore) -> ObjectInfo:
            try:
                return info_of(name, await client.head_async(key))
            except FileNotFoundError:  # only a GET tells a missing blob from a missing container
                return info_of(name, (await client.get_async(key)).meta)

        return await self._ask("head", name, request)

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> Page:
        """Return a page of object names."""
        check_prefix(prefix)
        assert 1 <= limit <= LIST_NAMES_MAX

        async def request(client: _Obstore) -> Page:
            def begin(folder: str, start: str) -> _Obstore:
                return client.list(folder or None, offset=start or None, chunk_size=limit)

            return await self._listings.page(begin, prefix, after, limit)

        return await self._ask("list", prefix, request)

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        """Delete objects with Blob Batch. If any is missing or fails, delete them one by one."""
        assert len(names) <= DELETE_NAMES_MAX
        failed: dict[str, ObjectStoreError] = {}
        for start in range(0, len(names), BATCH_MAX):
            batch = names[start : start + BATCH_MAX]
            try:
                await self._delete(f"{len(batch)} objects", batch)
            except ObjectStoreUnavailable:
                raise
            except ObjectStoreError:  # obstore reports only the first error
                failed |= await delete_each(batch, self._delete_one)
        return failed

    async def _delete(self, label: str, names: Sequence[str]) -> None:
        keys = [self.key_of(name) for name in names]
        await self._ask("delete", label, lambda client: client.delete_async(keys))

    async def _delete_one(self, name: str) -> None:
        """Delete an object. obstore sends a batch even for one, which some gateways refuse."""
        try:
            await self._delete(name, [name])
        except ObjectMissing, ObjectStoreUnavailable:
            raise
        except ObjectStoreError:
            await self._ask("delete", name, partial(self._delete_blob, self.key_of(name)))

    async def _delete_blob(self, key: str, client: _Obstore) -> None:
        from nokv.objects.s3.presigned_client import HttpClient

        if signature := self._credentials.get("sas_key"):
            url = f"{self._endpoint}/{self._container}/{key}?{signature.removeprefix('?')}"
        else:
            url = await importlib.import_module("obstore").sign_async(client, "DELETE", key, SIGNED)
        async with self._opening:
            if self._http is None:
                self._http = await asyncio.to_thread(HttpClient, self._endpoint, reuse=False)
        try:
            answer = await self._http.send("DELETE", url, {}, unsized=True)
        except OSError as error:
            raise ObjectStoreUnavailable(f"delete {key}: {error}") from error
        if answer.status >= 300:
            raise Refused(parse_answer(answer.status, "", str(answer.body, errors="replace")))

    async def ensure_bucket(self) -> None:
        """Check that the container exists, and that its account has no real directories."""
        name = PROBES_PREFIX + secrets.token_hex(16)

        async def is_directory(client: _Obstore) -> bool:
            try:
                await client.head_async(self.key_of(PROBES_PREFIX.rstrip("/")))
            except FileNotFoundError as error:
                return "x-ms-resource-type" in str(error)
            return False

        await self.put(name, b"")
        try:
            if await self._ask("ensure_bucket", self._container, is_directory):
                message = f"account {self._account} has a hierarchical namespace"
                hint = "use an account without one: each upload would leave directories behind"
                raise ObjectStoreError(message, hint=hint)
        finally:
            with suppress(ObjectStoreError):
                await self.delete([name])

    async def abort_stale(self, before_ns: int) -> int:  # noqa: ARG002 - the port's
        """Do nothing: an interrupted Put Blob leaves nothing."""
        return 0

    async def close(self) -> None:
        """Close the connections."""
        self._client, self._listings = None, Listings(self._prefix)
        if self._http is not None:
            await self._http.close()

    def key_of(self, name: str) -> str:
        """Return an object's name in the container."""
        return check_name(self._prefix + name)

    async def _ask(
        self, operation: str, name: str, request: Callable[[_Obstore], Awaitable[T]]
    ) -> T:
        """Send a request, and again if it is denied and the credentials have changed."""
        client = self._client or await self._open()
        while True:
            self.requests += 1
            used = self._credentials
            try:
                with self._in_flight:
                    result = await request(client)
            except ObjectStoreError:
                raise
            except Exception as error:
                typed = typed_error(operation, name, self._container, error)
                if not isinstance(typed, ObjectStoreDenied):
                    raise typed from error
                client = await self._open()
                if self._credentials == used:
                    raise self._refusal(typed, error) from error
            else:
                self._has_worked = True
                return result

    def _refusal(self, denied: ObjectStoreDenied, error: Exception) -> ObjectStoreError:
        """Return the error of a denial. If credentials have worked, a renewal may only be late."""
        if not (self._has_worked and blames_credentials(error)):
            return denied
        if self._credentials.keys() <= {"credential_type"}:
            self._client = None  # it would keep the identity's refused token
        elif not self._is_from_file:
            return denied
        return ObjectStoreUnavailable(denied.message, hint=denied.hint)

    async def _open(self) -> _Obstore:
        """Return the client for the present credentials."""
        async with self._opening:
            credentials = await asyncio.to_thread(self._read_credentials)
            if self._client is None or credentials != self._credentials:
                self._client = await asyncio.to_thread(self._new_client, credentials)
                self._credentials = credentials
            return self._client

    def _read_credentials(self) -> dict[str, str]:
        """Return them. Keep the last ones of a file, which may be empty while it is rewritten."""
        if found := credentials_in_file(self._account):
            self._is_from_file = True
            return found
        return self._credentials if self._is_from_file else read_credentials(self._account)

    def _new_client(self, credentials: dict[str, str]) -> _Obstore:
        import_obstore()
        for name in AZURE_VARIABLES:  # obstore would prefer an empty key to an identity
            if not os.environ.get(name, "").strip():
                os.environ.pop(name, None)
        # Variables must not lead a volume to another server.
        place = {"account_name": self._account, "endpoint": self._endpoint, "use_emulator": False}
        try:
            return importlib.import_module("obstore.store").AzureStore(
                self._container,
                config={**place, **credentials},
                client_options={
                    "allow_http": True,
                    "connect_timeout": timedelta(seconds=CONNECT_TIMEOUT_S),
                    "timeout": REQUEST_TIMEOUT,
                },
                retry_config={"max_retries": 0},
            )
        except Exception as error:
            raise unusable_settings("Azure", error, CREDENTIALS_HINT) from error
