"""Implements `nokv serve`: runs one node in the foreground."""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping
from pathlib import Path

from nokv._guard import refuse_optimised
from nokv.server import logs
from nokv.server.config import load
from nokv.server.datadir import need_access, read_identity
from nokv.server.process import die_with_parent
from nokv.server.supervisor import Supervisor


def serve(
    config_path: Path,
    overrides: Mapping[str, str] | None = None,
    *,
    with_parent: bool = False,
) -> int:
    """Run the node of `config_path` until SIGTERM or a failure, and return the exit code.

    - 0: the node was stopped by a signal.
    - 1: the node cannot start yet, for example without its address; start it again.
    - 2: the configuration or the data directory was rejected.
    - 70: the node could not guarantee its state and stopped itself; start it again.

    With `with_parent`, the node is killed when its parent process ends. Raises ConfigError and
    DataDirectoryError before anything is started.
    """
    refuse_optimised()
    if with_parent:
        die_with_parent(os.getppid(), signal.SIGKILL)
    config = load(config_path, overrides)
    identity = read_identity(Path(config.data_dir))
    need_access(Path(config.data_dir))
    logs.configure(
        config.logging.level, config.logging.format, node=identity.node, process="supervisor"
    )
    return Supervisor(config).run()
