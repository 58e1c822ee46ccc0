"""`nokv gateway`: serve the namespace over S3, and get the keys for that."""

from __future__ import annotations

import argparse
import os
import re
import shlex
import sys
from pathlib import Path
from typing import Any, Final

from nokv._guard import need_extra
from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag, add_tls, set_command
from nokv.cli.connection import connect_to, find_cluster
from nokv.cli.signals import cancelled_by_signals
from nokv.errors import TokenRefused, Unavailable, UsageError
from nokv.settings.user_folders import user_folder

LISTEN: Final = "127.0.0.1:7120"
CLIENT_LIMITS: Final = {"cache_bytes": 0, "parallel": 32}
"""For the client of each token. The gateway limits their memory together."""


def add_gateway(parser: argparse.ArgumentParser) -> None:
    """Add the actions of `nokv gateway`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    serve = add_action(actions, "serve", "serve directories as S3 buckets to holders of tokens")
    serve.add_argument(
        "--listen", metavar="HOST:PORT", default=LISTEN, help=f"the address (default: {LISTEN})"
    )
    serve.add_argument(
        "--root", dest="buckets", type=_directory, metavar="DIR", default="/",
        help="the directory whose subdirectories are the buckets (default: /)",
    )  # fmt: skip
    serve.add_argument(
        "--alias", type=_alias, action="append", default=[], metavar="BUCKET=DIR",
        help="also serve this directory as a bucket; may be repeated",
    )  # fmt: skip
    serve.add_argument(
        "--key-file", type=Path, metavar="FILE",
        help="the key that all gateways share, created if it is missing"
        " (default: ~/.config/nokv/gateway.key)",
    )  # fmt: skip
    serve.add_argument(
        "--umask", type=_umask, default="022", metavar="OCTAL",
        help="permission bits that new files and directories do not get (default: 022)",
    )  # fmt: skip
    serve.add_argument(
        "--metrics", metavar="HOST:PORT", default="",
        help="serve /healthz, /readyz and /metrics at this address",
    )  # fmt: skip
    add_tls(serve)
    set_command(serve, _serve)
    serve.set_defaults(is_service=True)
    keys = add_action(actions, "credentials", "print the S3 keys of your access token, for eval")
    keys.add_argument(
        "--endpoint", metavar="URL", default=f"http://{LISTEN}",
        help=f"the gateway (default: http://{LISTEN})",
    )  # fmt: skip
    add_flag(keys, "--json", "print JSON, as credential_process of the AWS SDKs expects it")
    keys.set_defaults(run=_credentials)


def _directory(text: str) -> tuple[bytes, ...]:
    names = tuple(name for name in os.fsencode(text).split(b"/") if name not in (b"", b"."))
    if not text.startswith("/") or b".." in names:
        raise argparse.ArgumentTypeError(f"{text!r} must begin with / and not contain ..")
    return names


def _alias(text: str) -> tuple[str, tuple[bytes, ...]]:
    found = re.fullmatch(r"([a-z0-9][a-z0-9.-]{0,62})=(.+)", text)
    if found is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not like results=/agents/7")
    return found[1], _directory(found[2])


def _umask(text: str) -> int:
    if not re.fullmatch(r"0*[0-7]{1,2}", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not an octal number from 000 to 077")
    return int(text, 8)


def _serve(options: argparse.Namespace) -> int:
    need_extra("gateway")
    import uvloop

    uvloop.run(_listen(options))
    return 0


async def _listen(options: argparse.Namespace) -> None:
    import logging
    from functools import partial

    from nokv.client.cluster.node_routing import parse_cluster
    from nokv.gateway import server
    from nokv.gateway.app import Gateway
    from nokv.gateway.credentials import load_key
    from nokv.gateway.namespace.buckets import Buckets
    from nokv.host.log_lines import line_handler
    from nokv.serving.asgi import listening

    logging.basicConfig(handlers=[line_handler("%(asctime)s %(levelname)s %(message)s")])
    with (
        listening(options.listen, options.name, options.tls_cert, options.tls_key) as address,
        cancelled_by_signals(),
    ):
        nodes = parse_cluster(find_cluster(options)[0])
        gateway = Gateway(
            partial(connect_to, options, options.timeout, limits=CLIENT_LIMITS),
            load_key(options.key_file or user_folder("XDG_CONFIG_HOME") / "gateway.key"),
            Buckets(options.buckets, dict(options.alias), options.umask),
            options.name or "localhost",
        )
        async with server.monitored(gateway, options.metrics, nodes, address.expires_s) as metrics:
            also = metrics and f" and http://{metrics}/metrics"
            print(f"serving {address.url}{also}", file=sys.stderr, flush=True)
            await server.serve(gateway, address)


def _credentials(options: argparse.Namespace) -> int:
    from nokv.wire.secret import is_scoped, token_from_environment

    token, endpoint = token_from_environment(), options.endpoint.rstrip("/")
    if not is_scoped(token.encode()):
        message = "set NOKV_TOKEN or NOKV_TOKEN_FILE to an access token"
        raise UsageError(message, hint="an operator creates one with: nokv token create")
    found = _ask(endpoint, token)
    if options.json:
        output.line(found)
        return 0
    for name, value in (
        ("ACCESS_KEY_ID", found["AccessKeyId"]),
        ("SECRET_ACCESS_KEY", found["SecretAccessKey"]),
        ("ENDPOINT_URL", endpoint),
        ("REGION", found["Region"]),
        ("DEFAULT_REGION", found["Region"]),
    ):
        print(f"export AWS_{name}={shlex.quote(value)}")
    print("unset AWS_SESSION_TOKEN AWS_ENDPOINT_URL_S3")
    return 0


def _ask(endpoint: str, token: str) -> dict[str, Any]:
    """Return a gateway's answer. The token passes no proxy and follows no redirect."""
    import html
    import json
    import ssl
    from contextlib import closing
    from http.client import HTTPConnection, HTTPException, HTTPSConnection

    from nokv.wire.address import is_loopback

    url = re.fullmatch(r"(https?)://(([\w.-]+|\[[\w:]+\])(:\d{1,5})?)", endpoint)
    if url is None:
        raise UsageError(f"{endpoint!r} is not a URL such as https://s3.example.com:7120")
    if url[1] == "https":
        trusted = ssl.create_default_context()
        for name in ("AWS_CA_BUNDLE", "NOKV_TLS_CA"):
            if os.environ.get(name):
                trusted.load_verify_locations(os.environ[name])
        connection: HTTPConnection = HTTPSConnection(url[2], timeout=60, context=trusted)
    elif is_loopback(url[3].strip("[]")):
        connection = HTTPConnection(url[2], timeout=60)
    else:
        raise UsageError("the token would cross the network unencrypted", hint="use https://")
    try:
        with closing(connection):
            connection.request(
                "POST", "/_nokv/credentials", b"", {"Authorization": f"Bearer {token}"}
            )
            answer = connection.getresponse()
            text = answer.read(65_536).decode(errors="replace")
    except (OSError, HTTPException) as error:
        is_distrusted = isinstance(error, ssl.SSLCertVerificationError)
        hint = "name its authority in AWS_CA_BUNDLE" if is_distrusted else "run nokv gateway serve"
        raise Unavailable(f"cannot reach a gateway at {endpoint}: {error}", hint=hint) from None
    if answer.status == 200 and '"SecretAccessKey"' in text:
        return dict(json.loads(text))
    reason = re.search(r"<Message>(.*)</Message>", text)
    message = html.unescape(reason[1]) if reason else f"{endpoint} is not a gateway of NoKV"
    raise (TokenRefused if answer.status == 403 else Unavailable)(message)
