"""The gRPC server of controller and node plugin, with the service Identity."""

from __future__ import annotations

import asyncio
import logging
import re
import signal
from collections.abc import Awaitable, Callable
from typing import Any, Final

import grpc
from google.protobuf.message import Message

import nokv
from nokv.concurrency.unused_memory import free_regularly
from nokv.errors import ConfigError
from nokv_csi.errors import Refusal, invalid, refusing
from nokv_csi.spec import csi_pb2 as csi

CALL_S: Final = 110.0
"""The deadline of a call, unless its caller has an earlier one. The kubelet's is 120 s."""
CALLS_MAX: Final = 256
GRACE_S: Final = 5.0
"""How long running calls may continue after SIGTERM."""

_LOG: Final = logging.getLogger("nokv.csi")


def require(request: Message, *fields: str) -> None:
    """Refuse a request in which one of these fields is empty."""
    present = {field.name for field, _ in request.ListFields()}
    for field in fields:
        if field not in present:
            raise invalid(f"{field} is missing")


class Identity:
    """The service Identity. Its answers never depend on the cluster: a restart would not help."""

    def __init__(self, name: str) -> None:
        self._name = name

    async def get_plugin_info(self, _: Message) -> Message:
        """Return the driver's name and version."""
        return csi.GetPluginInfoResponse(name=self._name, vendor_version=nokv.__version__)

    async def get_plugin_capabilities(self, _: Message) -> Message:
        """Declare the controller, and expansion of volumes that are in use."""
        kind = csi.PluginCapability
        return csi.GetPluginCapabilitiesResponse(
            capabilities=[
                kind(service=kind.Service(type=kind.Service.CONTROLLER_SERVICE)),
                kind(volume_expansion=kind.VolumeExpansion(type=kind.VolumeExpansion.ONLINE)),
            ]
        )

    async def probe(self, _: Message) -> Message:
        """Report that the process answers."""
        return csi.ProbeResponse(ready={"value": True})


async def serve(endpoint: str, name: str, service: object) -> None:
    """Answer calls until SIGTERM or SIGINT.

    The class of `service` has the name of a service of the specification. Its method
    `create_volume` answers `CreateVolume`, and so on.
    """
    server = grpc.aio.server(
        handlers=[_handlers(Identity(name)), _handlers(service)], maximum_concurrent_rpcs=CALLS_MAX
    )
    try:
        server.add_insecure_port(endpoint)
    except RuntimeError:
        message = f"cannot listen at {endpoint}"
        raise ConfigError(message, hint="its directory must exist and be writable") from None
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    await server.start()
    _LOG.info("%s is ready", endpoint)
    free_regularly()
    await ended.wait()
    await server.stop(GRACE_S)


def _handlers(service: object) -> grpc.GenericRpcHandler:
    described = csi.DESCRIPTOR.services_by_name[type(service).__name__]
    handlers = {}
    for method in described.methods:
        if answer := getattr(service, re.sub(r"\B([A-Z])", r"_\1", method.name).lower(), None):
            handlers[method.name] = grpc.unary_unary_rpc_method_handler(
                _guarded(method.name, answer),
                getattr(csi, method.input_type.name).FromString,
                getattr(csi, method.output_type.name).SerializeToString,
            )
    return grpc.method_handlers_generic_handler(described.full_name, handlers)


def _guarded(name: str, answer: Callable[[Any], Awaitable[Message]]) -> Callable[..., Any]:
    """Add the deadline and the status codes. Requests are not logged: they may contain secrets."""

    async def call(request: Message, context: grpc.aio.ServicerContext) -> Message:
        try:
            with refusing():
                async with asyncio.timeout(CALL_S):
                    return await answer(request)
        except Refusal as error:
            about = getattr(request, "volume_id", "") or getattr(request, "name", "")
            _LOG.warning("%s %s: %s: %s", name, about, error.code.name, error)
            await context.abort(grpc.StatusCode[error.code.name], str(error))
            raise

    return call
