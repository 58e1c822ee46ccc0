"""Who may send which request, and the caller that a request with a token runs as.

The state machine decides what a token's commands and reads may do (`nokv.state.scopes`).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from msgspec.structs import replace

from nokv.errors import Forbidden, TooLarge
from nokv.server.shard.membership import for_operators
from nokv.types.commands import Command, OpenSession
from nokv.types.limits import COMMAND_BYTES_MAX
from nokv.types.reads import OPERATOR_READS
from nokv.types.values import Caller
from nokv.wire import rpc
from nokv.wire.clients import ListClients
from nokv.wire.codec import command_codec
from nokv.wire.keyring import FetchKeyring


class Sender(IntEnum):
    """The kinds of connections. Each may send all that the ones before it may."""

    TOKEN = 0
    CLIENT = 1
    """Has no token, and states its callers itself."""
    OPERATOR = 2
    WORKER = 3


SENDERS: Final[Mapping[type, Sender]] = {
    rpc.Hello: Sender.TOKEN,
    rpc.Ping: Sender.TOKEN,
    rpc.Status: Sender.TOKEN,
    rpc.Query: Sender.TOKEN,
    rpc.Propose: Sender.TOKEN,
    rpc.Renew: Sender.TOKEN,
    rpc.PollRecalls: Sender.TOKEN,
    rpc.OpenWatch: Sender.TOKEN,
    rpc.GrantWatch: Sender.TOKEN,
    rpc.CloseWatch: Sender.TOKEN,
    rpc.GetStream: Sender.TOKEN,
    rpc.OpenStore: Sender.TOKEN,  # only the signer answers these four, and only for tokens
    rpc.GetObject: Sender.TOKEN,
    rpc.GetForeign: Sender.TOKEN,
    rpc.GetCachePass: Sender.TOKEN,
    rpc.SignReads: Sender.TOKEN,
    rpc.PutObject: Sender.TOKEN,
    rpc.MakeDigest: Sender.CLIENT,
    FetchKeyring: Sender.CLIENT,  # with a member's certificate
    rpc.AddMember: Sender.OPERATOR,
    rpc.PromoteMember: Sender.OPERATOR,
    rpc.RemoveMember: Sender.OPERATOR,
    rpc.TransferLeadership: Sender.OPERATOR,
    rpc.TrustState: Sender.OPERATOR,
    rpc.OpenBackup: Sender.OPERATOR,
    rpc.ReadBackup: Sender.OPERATOR,
    rpc.CloseBackup: Sender.OPERATOR,
    rpc.RunGc: Sender.OPERATOR,
    ListClients: Sender.OPERATOR,
    rpc.ReportGc: Sender.WORKER,
    rpc.ReportStore: Sender.WORKER,
    rpc.ReportStream: Sender.WORKER,
    rpc.ReadLog: Sender.WORKER,
    rpc.OpenImage: Sender.WORKER,
}
"""The least sender of each request. Nobody may send one that is missing here."""

_OF_ROLE: Final[Mapping[int, Sender]] = {
    rpc.Role.CLIENT: Sender.CLIENT,
    rpc.Role.ADMIN: Sender.OPERATOR,
    rpc.Role.WORKER: Sender.WORKER,
}


def allowed(body: rpc.RequestBody, role: int, caller: Caller | None) -> rpc.RequestBody:
    """Return a request as it may run. `caller` is that of the connection's token, if it has one.

    Raises:
        Forbidden: the connection may not send it.
    """
    sender = _OF_ROLE[role] if caller is None else Sender.TOKEN
    needed = SENDERS.get(type(body))
    if needed is None or sender < needed:
        name = type(body).__name__
        if needed is Sender.OPERATOR:
            raise for_operators(name)
        if needed is Sender.CLIENT:
            raise Forbidden(f"a token may not send {name}", hint="ask the cluster's operator")
        raise Forbidden(f"{name} is for the cluster itself")
    if not isinstance(body, rpc.Query | rpc.OpenWatch):
        return body
    if sender < Sender.OPERATOR and type(getattr(body, "read", None)) in OPERATOR_READS:
        assert isinstance(body, rpc.Query)
        raise for_operators(type(body.read).__name__)
    if caller is not None:
        return replace(body, caller=caller)
    check_stated(body.caller)
    return body


def check_stated(caller: Caller) -> None:
    """Raise Forbidden if a connection without a token states a grant."""
    if caller.grant is not None:
        raise Forbidden("only nodes may put a token's grant into a request")


def as_token(command: Command, caller: Caller, sessions_max: int = 0) -> tuple[Command, bytes]:
    """Return a command with the caller and limit of a token, and its bytes. Raises TooLarge."""
    command = replace(command, caller=caller)
    if isinstance(command.op, OpenSession):
        command = replace(command, op=replace(command.op, sessions_max=sessions_max))
    data = command_codec.encode(command)
    if len(data) > COMMAND_BYTES_MAX:
        message = f"with its token, the command has {len(data)} bytes"
        raise TooLarge(f"{message}; the limit is {COMMAND_BYTES_MAX}")
    return command, data


def public_status(status: rpc.StatusReply) -> rpc.StatusReply:
    """Return what a token may see of a status: numbers, and the addresses for clients."""
    return replace(
        status,
        fingerprint=b"",
        members=tuple(replace(one, peer="", configured_peer="") for one in status.members),
        not_ready=status.not_ready and "its operator can see why: nokv status",
        problem="",
        warning="",
        health=status.health and replace(status.health, damage=status.health.damage and "damaged"),
    )
