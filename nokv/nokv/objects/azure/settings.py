"""The names of accounts and containers, and the credentials in the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.errors import InvalidArgument
from nokv.variables import AZURE_KEYS, AZURE_SIGNATURES, AZURE_STRING, KEYS_ENV, read_variables

_ACCOUNT: Final = "([a-z0-9]{3,24})"
_ENDPOINT: Final = re.compile(
    rf"(?:https://{_ACCOUNT}\.(?:[\w-]+\.)?blob\.[\w.:-]+"
    rf"|https?://(?![^/]*\.(?:blob|dfs)\.)[\w.:\[\]-]+/{_ACCOUNT})/*"
)
"""Azure has the account in the host name, and an emulator in the path."""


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


def read_credentials() -> dict[str, str]:
    """Return obstore's settings for a key or a signature. Without any, it looks for an identity."""
    if path := os.environ.get(KEYS_ENV, "").strip():
        with suppress(OSError):  # systemd may have read it with root's rights
            if found := _credentials_in(read_variables(Path(path).expanduser())):
                return found
    return _credentials_in(os.environ)


def _credentials_in(variables: Mapping[str, str]) -> dict[str, str]:
    parts = dict(re.findall(r"(\w+)=([^;]*)", variables.get(AZURE_STRING, "")))
    for setting, kind, names, part in (
        ("account_key", "access_key", AZURE_KEYS, "AccountKey"),
        ("sas_key", "sas_token", AZURE_SIGNATURES, "SharedAccessSignature"),
    ):
        for value in *map(variables.get, names), parts.get(part):
            if value and value.strip():
                return {setting: value.strip(), "credential_type": kind}
    return {}
