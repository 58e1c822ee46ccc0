"""Tokens: create, list, extend and revoke them. docs/reference/rules.md (Tokens) has the rules."""

from __future__ import annotations

import math
import os
import secrets
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from nokv.client.arguments import Account, Accounts, Names, Places, checked_methods
from nokv.client.cluster.calls import change, find_snapshot
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.token_renewal import greeted
from nokv.client.local_users import find_group, find_user
from nokv.client.paths import AnyPath, at, decode_name, shown_path
from nokv.client.reads import Part
from nokv.client.reserved import NAME as RESERVED
from nokv.client.shard_placement import RESERVED_MODE, reserved_at
from nokv.errors import AlreadyExists, InvalidArgument, NokvError, NotFound, NotSupported, quoted
from nokv.paging import Pages
from nokv.types.commands import Mkdir, RemoveTree, SetAttr
from nokv.types.formats import RENEWAL_FORMAT, TOKEN_FORMAT, TOKEN_LIMITS_FORMAT
from nokv.types.limits import (
    PAGE_MAX,
    SCOPES_MAX,
    TOKEN_CLIENTS_MAX,
    TOKEN_TTL_NS_MAX,
    TOKEN_TTL_NS_MIN,
)
from nokv.types.shards import shard_of
from nokv.types.tokens import (
    NEVER,
    NO_LIMITS,
    PRIVATE_PREFIX,
    SECRET_PREFIX,
    CreateToken,
    ExtendToken,
    FindScopes,
    ListTokens,
    MakeScope,
    RevokeToken,
    ScopeMade,
    ScopesReply,
    Token,
    TokenLimits,
    TokensReply,
    hash_secret,
    id_of,
    label_of,
)
from nokv.types.values import At, Caller, Scope, ScopeKind
from nokv.types.views import WorkspaceCreate
from nokv.wire.codec import expect

EXPIRES_S: Final = 86_400.0
"""How long a token lasts by default."""

PRIVATE_MODE: Final = 0o700


class ScopeInfo(NamedTuple):
    """A part of the namespace that a token may use."""

    kind: str
    """`write`, `read`, `snapshot`, or `private` for its own workspace in `/.nokv`."""
    place: str
    """Its present path, or the snapshot's name. Empty if it was removed, or is in a trash."""


class TokenInfo(NamedTuple):
    """A token, without its secret."""

    name: str
    label: str
    """Identifies it in the names of its private workspace and snapshots."""
    uid: int
    gid: int
    groups: tuple[int, ...]
    scopes: tuple[ScopeInfo, ...]
    state: str
    """`active`, `expired` or `revoked`."""
    left_s: float | None
    """Seconds until it expires, negative afterwards. None: it lasts until it is revoked."""
    heirs: tuple[str, ...] = ()
    """Names of the active tokens that its clients have switched to. Only `list` sets this."""
    clients: int | None = None
    """Its own limit of clients, if it has one. `own` does not set this."""
    share_percent: int | None = None
    """Its own share of a shard's time, if it has one. `own` does not set this."""


@dataclass(frozen=True, slots=True)
class NewToken:
    """A token that was just created. Nobody can read its secret again later."""

    secret: str = field(repr=False)
    info: TokenInfo


@checked_methods
class Tokens(Part):
    """The access tokens of a volume: `fs.tokens`. All methods but `own` need the admin secret."""

    async def create(
        self,
        name: str,
        *,
        write: Places = (),
        read: Places = (),
        snapshots: Names = (),
        user: Account,
        groups: Accounts = (),
        expires_s: float | None = EXPIRES_S,
        clients: int | None = None,
        share_percent: int | None = None,
    ) -> NewToken:
        """Create an access token, which gives a client one user's rights in up to 16 scopes.

        Permission bits and ACLs still apply inside the scopes, so the user should own the write
        scopes.

        Args:
            name: up to 63 letters, digits and `. _ @ : -`. Events show it.
            write: workspaces, clones or placed directories that it may read and change.
            read: those that it may only read.
            snapshots: names of snapshots that it may read.
            user: a uid, a name on this machine, or `USER:GROUP`; never root. The default group is
                the user's own on this machine, or else has the same number.
            groups: its supplementary groups, by number or name.
            expires_s: seconds until it expires; None: never.
            clients: how many clients may use it at once. The default is the nodes'
                `auth.clients_max`, 128. With a number, they also share the manifests of datasets,
                so they must trust each other.
            share_percent: its part of a shard's time while other clients are active. Above the
                default of 25, they may keep less than half.

        Raises:
            AlreadyExists: an active token has this name.
            InvalidArgument: a directory is not a workspace (see `fs.workspaces.convert`), or a read
                scope lies in a write scope.
            NotSupported: some nodes run an older version.
        """
        _check_name(name)
        uid, gid = _user(user)
        gids = tuple(dict.fromkeys(find_group(str(one)) for one in groups))
        ttl_ns = _ttl_ns(expires_s)
        limits = TokenLimits(
            _limit("clients", clients, TOKEN_CLIENTS_MAX),
            _limit("the share in percent", share_percent, 100),
        )
        paths = [(ScopeKind.WRITE, one) for one in _listed(write)]
        paths += [(ScopeKind.READ, one) for one in _listed(read)]
        names = [snapshots] if isinstance(snapshots, str) else snapshots
        if not 1 <= (count := len(paths) + len(names)) <= SCOPES_MAX:
            message = f"a token must have 1 to {SCOPES_MAX} scopes, got {count}"
            raise InvalidArgument(message, hint="name workspaces to write or read, or snapshots")
        await self._check_format()
        if limits != NO_LIMITS and not await self._core.speaks(TOKEN_LIMITS_FORMAT):
            message = "this cluster is too old for tokens with their own limits"
            raise NotSupported(message, hint="upgrade all nodes, or raise auth.clients_max")
        await self._check_name(name)  # before a placed directory is converted
        core, options = self._core, self._options._replace(caller=Caller())
        scopes = [await _scope_at(core, options, kind, path) for kind, path in paths]
        scopes += [await _scope_of_snapshot(core, options, one) for one in names]
        scopes = list(dict.fromkeys(scopes))
        await _check_overlap(core, scopes)
        secret = SECRET_PREFIX + secrets.token_urlsafe(32)
        digest = hash_secret(secret)
        own = PRIVATE_PREFIX + label_of(id_of(digest)).encode()
        shards = sorted({0, *(shard_of(one.number) for one in scopes)})
        places = [reserved_at(shard) if shard else b"/" + RESERVED for shard in shards]
        with suppress(AlreadyExists):  # only a new leader creates it otherwise
            await change(core, options, Mkdir(At(), RESERVED, RESERVED_MODE))
        try:
            scopes += [await _private(core, options, one, own, uid, gid) for one in places]
            op = CreateToken(name, digest, uid, gid, gids, tuple(scopes), ttl_ns, limits)
            await self._do_in(0, op)
        except InvalidArgument, AlreadyExists:  # after other errors, a worker removes them
            for place in places:
                with suppress(NokvError):
                    await change(core, options, RemoveTree(at(place), own))
            raise
        token = Token(name, digest, uid, gid, gids, tuple(scopes), 0, ttl_ns)
        return NewToken(secret, _info(token.caller, await self._places(scopes), ttl_ns, 0, limits))

    async def list(self, *, ended: bool = False) -> tuple[TokenInfo, ...]:
        """Return the tokens by name. With `ended`, include those that ended in the last week."""
        if not await self._core.speaks(TOKEN_FORMAT):
            return ()
        pages = [page async for page in token_pages(self._core)]
        tokens = [one for page in pages for one in page.rows]
        heirs = dict(one for page in pages for one in page.heirs)
        limits = dict(one for page in pages for one in page.limits)
        now_ns = await self._cluster_ns()
        active = {id_of(one.digest): one.name for one in tokens if not one.has_ended(now_ns)}
        tokens = [one for one in tokens if ended or not one.has_ended(now_ns)]
        places = await self._places(scope for one in tokens for scope in one.scopes)
        found = []
        for one in sorted(tokens, key=lambda one: (one.name, one.created_wall_ns)):
            own = limits.get(id_of(one.digest), NO_LIMITS)
            info = _info(one.caller, places, one.until_cluster_ns, now_ns, own)
            names = (active[n] for n in heirs.get(id_of(one.digest), ()) if n in active)
            info = info._replace(heirs=tuple(names))
            found.append(info._replace(state="revoked") if one.is_revoked else info)
        return tuple(found)

    async def extend(self, name: str, *, expires_s: float | None = EXPIRES_S) -> TokenInfo:
        """Keep a token valid for at least `expires_s` seconds from now; None: forever.

        Clients that use the token continue without interruption, on all shards.

        Raises:
            NotFound: it does not exist, or has ended already.
            NotSupported: some nodes run an older version.
        """
        _check_name(name)
        op = ExtendToken(name, _ttl_ns(expires_s))
        if not await self._core.speaks(RENEWAL_FORMAT):
            raise NotSupported("this cluster is too old to extend tokens", hint="upgrade all nodes")
        await self._do_in(0, op)
        pages = [page async for page in token_pages(self._core)]
        limits = dict(one for page in pages for one in page.limits)
        named = [one for page in pages for one in page.rows if one.name == name]
        token = max(named, key=lambda one: one.until_cluster_ns or math.inf)
        places = await self._places(token.scopes)
        own = limits.get(id_of(token.digest), NO_LIMITS)
        return _info(token.caller, places, token.until_cluster_ns, await self._cluster_ns(), own)

    async def revoke(self, name: str) -> None:
        """Revoke a token. Every node stops serving it within two seconds.

        Raises:
            NotFound: it does not exist, or has ended already.
        """
        _check_name(name)
        await self._check_format()
        await self._do_in(0, RevokeToken(name))

    async def own(self) -> TokenInfo | None:
        """Return the token of this client, or None.

        After a renewal, the result has the name and expiry of the new token. The label and the
        private workspace remain those of the first token.
        """
        caller = self._core.caller
        if caller.grant is None:
            return None
        places = await self._places(caller.grant.scopes)
        router = self._core.router
        async with greeted(router, router.credential, self._options.deadline_s) as new:
            return _info(new.caller or caller, places, new.token_end_ns, await self._cluster_ns())

    async def _check_format(self) -> None:
        if not await self._core.speaks(TOKEN_FORMAT):
            message = "this cluster is too old for tokens"
            raise NotSupported(message, hint="upgrade all nodes")

    async def _check_name(self, name: str) -> None:
        async for page in token_pages(self._core):
            if any(one.name == name and not one.has_ended(page.cluster_ns) for one in page.rows):
                hint = f"choose another name, or revoke it: nokv token revoke {name}"
                raise AlreadyExists("token {!r} already exists", name, hint=hint)

    async def _cluster_ns(self) -> int:
        return (await self._core.router.leader_status(self._options.deadline_s)).cluster_ns

    async def _places(self, scopes: Iterable[Scope]) -> dict[Scope, str]:
        """Return where scopes are now, as programs name them. A removed shard has none."""
        shards, places = self._core.shards, {}
        existing = {0, *(one.number for one in await shards.listed())}
        wanted = [one for one in dict.fromkeys(scopes) if shard_of(one.number) in existing]
        for scope, place in (await _find(self._core, wanted)).items():
            is_path = scope.kind != ScopeKind.SNAPSHOT
            shown = await shards.path_of(shard_of(scope.number), place) if is_path else place
            places[scope] = decode_name(shown)
        return places


def token_pages(core: Core) -> AsyncIterator[TokensReply]:
    """Yield the tokens in pages, including those that ended in the last week."""
    return Pages(
        lambda after: core.read(ListTokens(after), TokensReply),
        0,
        lambda page: id_of(page.rows[-1].digest),
    )


def _info(
    caller: Caller,
    places: dict[Scope, str],
    end_ns: int,
    now_ns: int,
    limits: TokenLimits = NO_LIMITS,
) -> TokenInfo:
    grant = caller.grant
    assert grant is not None
    scopes = [ScopeInfo(ScopeKind(s.kind).name.lower(), places.get(s, "")) for s in grant.scopes]
    left_s = None if end_ns == NEVER else (end_ns - now_ns) / 1e9
    state = "active" if left_s is None or left_s > 0 else "expired"
    user = caller.uid, caller.gid, caller.groups
    info = TokenInfo(grant.name, label_of(grant.token), *user, tuple(scopes), state, left_s)
    return info._replace(clients=limits.clients or None, share_percent=limits.share_percent or None)


def _limit(name: str, value: int | None, highest: int) -> int:
    if value is not None and not 1 <= value <= highest:
        message = f"{name} must be from 1 to {highest:,}, got {value}"
        raise InvalidArgument(message)
    return value or 0


def _ttl_ns(expires_s: float | None) -> int:
    if expires_s is None:
        return NEVER
    if not TOKEN_TTL_NS_MIN <= expires_s * 1e9 <= TOKEN_TTL_NS_MAX:
        message = f"a token cannot last {expires_s:g} s"
        raise InvalidArgument(message, hint="choose from 1 second to 100 years")
    return int(expires_s * 1e9)


def _listed(paths: Places) -> Sequence[AnyPath]:
    return [paths] if isinstance(paths, (str, bytes, os.PathLike)) else paths


def _check_name(name: str) -> None:
    """Refuse a secret, which the log and errors would repeat."""
    if SECRET_PREFIX in name:
        message = f"the name of a token must not contain {SECRET_PREFIX}, as its secret does"
        raise InvalidArgument(message, hint="list the names: nokv token list")


def _user(user: Account) -> tuple[int, int]:
    name, has_group, group = str(user).partition(":")
    uid, gid = find_user(name)
    if not uid:
        message = "a token cannot be uid 0"
        raise InvalidArgument(message, hint="choose another user, such as 1000")
    return uid, find_group(group) if has_group else gid


async def _find(core: Core, scopes: Sequence[Scope]) -> dict[Scope, bytes]:
    """Return the path of each scope in its shard, or the name of its snapshot."""
    places: dict[Scope, bytes] = {}
    for shard in {shard_of(one.number) for one in scopes}:
        there = await core.shards.core(shard)
        own = [one for one in scopes if shard_of(one.number) == shard]
        for start in range(0, len(own), PAGE_MAX):
            page = tuple(own[start : start + PAGE_MAX])
            found = await there.read(FindScopes(page), ScopesReply)
            places.update(zip(page, found.places, strict=True))
    return places


async def _check_overlap(core: Core, scopes: Sequence[Scope]) -> None:
    """Raise InvalidArgument for a read scope in a write scope, where the token could write."""
    places = await _find(core, scopes)
    for inner in (one for one in scopes if one.kind == ScopeKind.READ):
        shard = shard_of(inner.number)
        for outer in (one for one in scopes if one.kind == ScopeKind.WRITE):
            is_below = (places[inner] + b"/").startswith(places[outer] + b"/")
            if is_below and shard_of(outer.number) == shard:
                paths = [await core.shards.path_of(shard, places[one]) for one in (inner, outer)]
                message = "the read scope {} lies in the write scope {}, so it would be writable"
                hint = "move it out, or protect it with its owner and mode"
                raise InvalidArgument(message, *map(shown_path, paths), hint=hint)


async def _placed(core: Core, path: AnyPath) -> tuple[int, int]:
    """Return the shard of a path, and the number of its placed directory or 0."""
    shard, there = await core.shards.find(at(path))
    return shard, int(there.path[0]) if shard else 0


async def _scope_at(core: Core, options: Options, kind: ScopeKind, path: AnyPath) -> Scope:
    _, placed = await _placed(core, path)
    try:
        made = expect((await change(core, options, MakeScope(at(path)))).value, ScopeMade)
    except InvalidArgument:
        shown = shown_path(path)
        hint = f"make it one, without copying data: nokv workspace convert {quoted(shown)}"
        if not at(path).path:
            hint = "choose a workspace below it"
        raise InvalidArgument("{} is not a workspace", shown, hint=hint) from None
    return Scope(kind, made.number, placed)


async def _scope_of_snapshot(core: Core, options: Options, name: str) -> Scope:
    found = await find_snapshot(core, options, name)
    if (found.view, found.inode) == (At().view, At().inode):
        message = "snapshot {!r} is one of /, so it has the private files of all tokens"
        raise InvalidArgument(message, name, hint="use a snapshot of a directory below")
    placed = 0
    if shard_of(found.snapshot):
        shard, placed = await _placed(core, found.path)
        if shard != shard_of(found.snapshot):
            message = "the placed directory of snapshot {!r} is no longer at {}"
            raise NotFound(message, name, shown_path(found.path))
    return Scope(ScopeKind.SNAPSHOT, found.snapshot, placed)


async def _private(
    core: Core, options: Options, parent: bytes, name: bytes, uid: int, gid: int
) -> Scope:
    """Create a token's private workspace in a reserved directory."""
    path = parent + b"/" + name
    await change(core, options, WorkspaceCreate(at(parent), name, PRIVATE_MODE))
    await change(core, options, SetAttr(at(path), mode=PRIVATE_MODE, uid=uid, gid=gid))
    return await _scope_at(core, options, ScopeKind.PRIVATE, path)
