"""The HTTP port of a node that cannot serve yet: it is alive, but not ready."""

from __future__ import annotations

import asyncio
import logging
import threading
from http import HTTPStatus

from nokv.monitoring.http import TEXT, Answer, HttpServer
from nokv.server.config import HttpConfig
from nokv.wire.address import cannot_listen

log = logging.getLogger("nokv.start")


class Waiting:
    """Answers `/healthz` and `/readyz` until the process ends or executes another program.

    It has a thread of its own, because a restore keeps the main one busy. Raises ConfigError if the
    port is taken.
    """

    def __init__(self, config: HttpConfig) -> None:
        self._reason = "starting: preparing the data directory"
        self._logged: list[str] = []
        routes = {
            "/healthz": lambda: Answer(HTTPStatus.OK, TEXT, b"ok\n"),
            "/readyz": self._readyz,
        }
        public = tuple(routes) if config.public else ()
        server = HttpServer(config.listen, routes, config.connections_max, public)
        loop = asyncio.new_event_loop()
        try:
            loop.run_until_complete(server.start())
        except OSError as error:
            loop.close()
            raise cannot_listen(error, "http.listen") from error
        threading.Thread(target=loop.run_forever, name="probes", daemon=True).start()

    def because(self, reason: str) -> None:
        """Show why the node waits, and log it unless it is one of the last few reasons."""
        self._reason = reason
        if reason not in self._logged:
            self._logged = [*self._logged[-3:], reason]
            log.warning("waiting: %s", reason)

    def _readyz(self) -> Answer:
        return Answer(HTTPStatus.SERVICE_UNAVAILABLE, TEXT, f"{self._reason}\n".encode())
