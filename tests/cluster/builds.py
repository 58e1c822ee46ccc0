"""The released builds, which run beside today's build during an upgrade."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path

from nokv.local.folder import ClusterFolder, NodePorts
from nokv.types.formats import RELEASED_FORMATS, STATE_FORMAT

KNOWN_FORMATS = sorted({*RELEASED_FORMATS, STATE_FORMAT})
"""All formats that this build applies."""

FIXTURES = Path(__file__).parents[1] / "fixtures"
CREATE = """
import json, sys
from pathlib import Path
try:
    from nokv.local.folder import NodePorts, create
except ImportError:  # 0.1.0
    from nokv.testing.folder import NodePorts, create
path, members, settings = json.loads(sys.argv[1])
create(Path(path), [NodePorts(*member) for member in members], settings=settings)
"""


def released_before(state_format: int) -> list[int]:
    """Return the released formats that lack the features of a format."""
    return [number for number in RELEASED_FORMATS if number < state_format]


def unpack_released(folder: Path, state_format: int) -> dict[str, str]:
    """Unpack the packages of a release; return the environment that runs them."""
    with tarfile.open(FIXTURES / f"packages-format-{state_format}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return {"PYTHONPATH": ":".join(str(folder / name) for name in ("nokv", "replication", "fuse"))}


def create_cluster(
    environ: dict[str, str], path: Path, members: Sequence[NodePorts], settings: dict[str, int]
) -> ClusterFolder:
    """Let another build write the data directories of a new cluster."""
    arguments = json.dumps([str(path), members, settings])
    command = [sys.executable, "-c", CREATE, arguments]
    subprocess.run(command, env=os.environ | environ, check=True, timeout=60)
    return ClusterFolder(path)
