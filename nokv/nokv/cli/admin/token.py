"""`nokv token`: create, list, show, extend and revoke tokens."""

from __future__ import annotations

import argparse
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from nokv.cli import deployed, output
from nokv.cli.admin.token_rotate import add_rotate
from nokv.cli.arguments import add_action, add_flag, count, duration_ns, set_command
from nokv.cli.connection import (
    add_config,
    admin_secret,
    config_path,
    set_for_operators,
    with_client,
)
from nokv.cli.paths import READ
from nokv.errors import NokvError, NotFound, UsageError, quoted
from nokv.types.tokens import hash_secret

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.client.tokens import ScopeInfo, TokenInfo

SCOPE: Final = READ.but(follows=True, matches=False)


def add_token(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv token`."""
    parser.epilog = (
        "A client with a token has one user's rights in a few workspaces, and needs no keys of the"
        " bucket. Give it the secret in NOKV_TOKEN, or in a file that NOKV_TOKEN_FILE names."
    )
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)

    create = add_action(actions, "create", "create an access token and print its secret once")
    create.add_argument("name", metavar="NAME", help="a name, which events and listings show")
    for flag, text in (
        ("--write", "a workspace, clone or placed directory that it may read and change"),
        ("--read", "one that it may only read"),
    ):
        create.add_argument(
            flag, type=SCOPE, action="append", default=[], metavar="PATH",
            help=f"{text}; may be repeated",
        )  # fmt: skip
    create.add_argument(
        "--snapshot", action="append", default=[], metavar="SNAPSHOT",
        help="a snapshot that it may read; may be repeated",
    )  # fmt: skip
    create.add_argument(
        "--user", required=True, metavar="USER[:GROUP]",
        help="the user whose rights it has, by number or by name on this machine; not root",
    )  # fmt: skip
    create.add_argument(
        "--group", action="append", default=[], metavar="GROUP",
        help="a supplementary group; may be repeated",
    )  # fmt: skip
    create.add_argument(
        "--ttl", "--expires", type=_expires_s, default="24h", metavar="TIME",
        help="how long it lasts, such as 8h or 30d, or never (default: 24h)",
    )  # fmt: skip
    create.add_argument(
        "--clients", type=count, metavar="N",
        help="how many clients may use it at once; each rank and each loader is one (default: 128,"
        " or auth.clients_max); they then trust each other's manifests of datasets",
    )  # fmt: skip
    create.add_argument(
        "--time-share", type=count, metavar="PERCENT",
        help="its part of a busy shard's time; with more, others may keep less than half"
        " (default: 25)",
    )  # fmt: skip
    add_flag(create, "--json", "print one JSON object, with the secret")
    set_for_operators(create, _create)

    listed = add_action(actions, "list", "list the tokens with their users, scopes and expiry")
    add_flag(listed, "-a --all", "include those that ended in the last week")
    add_flag(listed, "--json", "print one JSON object per line")
    set_for_operators(listed, _list)

    extend = add_action(actions, "extend", "postpone the expiry of an active token")
    extend.add_argument("name", metavar="NAME", help="as nokv token list shows it")
    extend.add_argument(
        "--ttl", "--expires", type=_expires_s, default="24h", metavar="TIME",
        help="its minimum lifetime from now, such as 7d, or never (default: 24h)",
    )  # fmt: skip
    add_flag(extend, "--json", "print one JSON object")
    set_for_operators(extend, _extend)

    revoke = add_action(
        actions, "revoke", "revoke a token; its connections close within two seconds"
    )
    revoke.add_argument("name", metavar="NAME", help="as nokv token list shows it")
    set_for_operators(revoke, _revoke)

    show = add_action(actions, "show", "show the token in NOKV_TOKEN or NOKV_TOKEN_FILE")
    add_flag(show, "--json", "print one JSON object")
    set_command(show, with_client(_show, only_reads=True))

    own = add_action(actions, "admin", "print the admin secret, which has all rights", "cluster")
    own.epilog = "With it in NOKV_TOKEN, all commands work where [auth] required is set."
    add_config(own)
    own.set_defaults(run=_print_admin_secret)
    add_rotate(actions)


def _expires_s(text: str) -> float | None:
    return None if text.lower() == "never" else duration_ns(text) / 1e9


async def _create(fs: AsyncClient, options: argparse.Namespace) -> int:
    if not (options.write or options.read or options.snapshot):
        raise UsageError("a token needs a scope", hint="add --write, --read or --snapshot")
    is_enforced = (await fs.core.router.find_leader(options.timeout)).hello.requires_auth
    made = await fs.tokens.create(
        options.name,
        write=options.write,
        read=options.read,
        snapshots=options.snapshot,
        user=options.user,
        groups=options.group,
        expires_s=options.ttl,
        clients=options.clients,
        share_percent=options.time_share,
    )
    if options.json:
        output.line(_fields(made.info) | {"secret": made.secret})
    else:
        print(made.secret, flush=True)
    if not is_enforced:
        text = "a program on this machine can connect without its token, and then has all rights"
        output.warn(text, "use TLS; or at least set [auth] required = true in each node.toml")
    for path in options.write:
        await _warn_if_closed(fs, path, made.info)
    return 0


async def _warn_if_closed(fs: AsyncClient, path: str, info: TokenInfo) -> None:
    """Warn if the mode of a write scope keeps the token's user from creating files in it."""
    attr = await fs.stat(path)
    shift = 6 if attr.uid == info.uid else 3 if attr.gid in (info.gid, *info.groups) else 0
    if not attr.acls and attr.mode >> shift & 0o3 != 0o3:
        text = f"uid {info.uid} may not create files in {output.shown(path)}"
        hint = f"give it to that user: nokv chown -R {info.uid} {quoted(path)}"
        if any(one.kind == "clone" for one in (await fs.log(path)).entries):
            hint = (
                "give its origin to that user or a shared group, and clone it again; a chown in"
                " the clone works too, but a merge would carry it into the origin"
            )
        output.warn(text, hint)


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    found = await fs.tokens.list(ended=options.all)
    if options.json:
        for one in found:
            output.line(_fields(one))
    elif found:
        rows: list[tuple[str, ...]] = [
            (one.name, _user(one), _end(one) + _heirs(one), _rights(one)) for one in found
        ]
        print(output.table(("name", "user", "ends", "scopes"), rows))
    else:
        output.note("there are no tokens", "create one: nokv token create")
    return 0


async def _extend(fs: AsyncClient, options: argparse.Namespace) -> int:
    info = await fs.tokens.extend(options.name, expires_s=options.ttl)
    if options.json:
        output.line(_fields(info))
    else:
        print(f"token {info.name} ends {_end(info)}")
    return 0


async def _revoke(fs: AsyncClient, options: argparse.Namespace) -> int:
    await fs.tokens.revoke(options.name)
    print(f"token {options.name} is revoked; its connections end within two seconds")
    return 0


async def _show(fs: AsyncClient, options: argparse.Namespace) -> int:
    info = await fs.tokens.own()
    if info is None:
        message = "this client has no token of nokv token create"
        raise NotFound(message, hint="set NOKV_TOKEN or NOKV_TOKEN_FILE")
    if options.json:
        output.line(_fields(info))
        return 0
    print(f"token {info.name}\nuser {_user(info)}\nends {_end(info)}")
    for scope in info.scopes:
        print(_scope(scope))
    return 0


def _print_admin_secret(options: argparse.Namespace) -> int:
    secret = admin_secret(options)
    # NOKV_TOKEN may still have a former secret of this machine's node.
    for settings in (options.config, deployed.NODE_CONFIG):
        with suppress(NokvError, ModuleNotFoundError):
            from nokv.server.config import load
            from nokv.server.keyring import read_keyring

            keyring = read_keyring(load(config_path(settings)).data_dir)
            secret = keyring.newest if keyring.is_known(hash_secret(secret)) else secret
    print(secret)
    return 0


def _rights(info: TokenInfo) -> str:
    text = ", ".join(_scope(scope) for scope in info.scopes if scope.kind != "private")
    text += f"; {info.clients} clients" if info.clients else ""
    return text + (f"; {info.share_percent}% of the time" if info.share_percent else "")


def _scope(scope: ScopeInfo) -> str:
    return f"{scope.kind} {output.shown(scope.place) or '(removed, or in the trash)'}"


def _user(info: TokenInfo) -> str:
    return f"{info.uid}:" + ",".join(map(str, (info.gid, *info.groups)))


def _end(info: TokenInfo) -> str:
    if info.left_s is None:
        return "never"
    length = output.duration(abs(info.left_s))
    return f"in {length}" if info.state == "active" else f"{info.state} {length} ago"


def _heirs(info: TokenInfo) -> str:
    return f"; continued by {', '.join(info.heirs)}" if info.heirs else ""


def _fields(info: TokenInfo) -> dict[str, Any]:
    scopes = [{"kind": one.kind} | output.named("place", one.place) for one in info.scopes]
    return info._asdict() | {"groups": list(info.groups), "scopes": scopes}
