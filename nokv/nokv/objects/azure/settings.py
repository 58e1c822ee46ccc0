"""The names of accounts and containers, and the credentials in the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.errors import InvalidArgument
from nokv.settings.variables import (
    AZURE_KEYS,
    AZURE_SIGNATURES,
    AZURE_STRING,
    KEYS_ENV,
    read_variables,
)

_ACCOUNT: Final = "([a-z0-9]{3,24})"
_ENDPOINT: Final = re.compile(
    rf"(?:https://{_ACCOUNT}\.(?:[\w-]+\.)?blob\.[\w.:-]+"
    rf"|https?://(?![^/]*\.(?:blob|dfs)\.)[\w.:\[\]-]+/{_ACCOUNT})/*"
)
"""Azure has the account in the host name, and an emulator in the path."""

_IDENTITIES: Final = {
    "AZURE_FEDERATED_TOKEN_FILE": "workload_identity",
    "AZURE_CLIENT_SECRET": "client_secret",
    "AZURE_USE_AZURE_CLI": "azure_cli",
}


def account_of(endpoint: str) -> str:
    """Return the account of an endpoint. Raises InvalidArgument, without a signature in it."""
    hint = "write --endpoint https://ACCOUNT.blob.core.windows.net"
    if "?" in endpoint:
        message = "the endpoint must not contain a signature, because all clients see it"
        raise InvalidArgument(message, hint=f"{hint}, and set {AZURE_SIGNATURES[0]}")
    if ".fabric.microsoft.com" in endpoint:
        raise InvalidArgument("NoKV does not support OneLake", hint=hint)
    if (found := _ENDPOINT.fullmatch(endpoint)) is None:
        raise InvalidArgument("a store on Azure needs the blob endpoint of its account", hint=hint)
    return found[1] or found[2]


def check_container(name: str) -> str:
    """Return a container's name. Raises InvalidArgument."""
    if re.fullmatch(r"(?=.{3,63}$)[a-z0-9]+(-[a-z0-9]+)*", name) is None:
        hint = "use 3 to 63 lower-case letters and digits, with single '-' between them"
        raise InvalidArgument("{!r} is not the name of a container", name[:80], hint=hint)
    return name


def read_credentials(account: str) -> dict[str, str]:
    """Return obstore's settings for a key, a signature or an identity. `account` may be empty."""
    return credentials_in_file(account) or _credentials_in(os.environ, account) or _identity()


def credentials_in_file(account: str) -> dict[str, str]:
    """Return those of NOKV_BUCKET_KEYS, which can change while a process runs."""
    if path := os.environ.get(KEYS_ENV, "").strip():
        with suppress(OSError):  # systemd may have read it with root's rights
            return _credentials_in(read_variables(Path(path).expanduser()), account)
    return {}


def _identity() -> dict[str, str]:
    """Name the kind of identity, if obstore would prefer another account's key or signature."""
    given = {name for name, value in os.environ.items() if value.strip()}
    if given.isdisjoint((*AZURE_KEYS, *AZURE_SIGNATURES)):
        return {}
    kinds = (kind for name, kind in _IDENTITIES.items() if name in given)
    return {"credential_type": next(kinds, "managed_identity")}


def _credentials_in(variables: Mapping[str, str], account: str) -> dict[str, str]:
    """Skip those of another account, because other libraries read the same variables."""

    def is_foreign(name: str | None) -> bool:
        return bool(account) and (name or "").strip().lower() not in ("", account)

    parts = dict(re.findall(r"(\w+)=([^;]*)", variables.get(AZURE_STRING, "")))
    in_url = _ENDPOINT.fullmatch(parts.get("BlobEndpoint", "").strip())
    if is_foreign(parts.get("AccountName")) or (in_url and is_foreign(in_url[1] or in_url[2])):
        parts = {}
    if is_foreign(variables.get("AZURE_STORAGE_ACCOUNT")):
        variables = {}
    for setting, kind, names, part in (
        ("account_key", "access_key", AZURE_KEYS, "AccountKey"),
        ("sas_key", "sas_token", AZURE_SIGNATURES, "SharedAccessSignature"),
    ):
        for value in *map(variables.get, names), parts.get(part):
            if value and value.strip():
                return {setting: value.strip(), "credential_type": kind}
    return {}
