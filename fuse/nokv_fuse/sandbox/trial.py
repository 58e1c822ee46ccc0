"""A program that tries the namespaces of `nokv run`, and then its sandbox, without a cluster.

It prints a line of JSON for each: an error and its hint, which are empty after a success.
"""

from __future__ import annotations

import asyncio
import json
import os
import tempfile
from pathlib import Path

from nokv.errors import ConfigError, NokvError
from nokv_fuse.process.mount_namespace import Program
from nokv_fuse.sandbox.destinations import Destinations
from nokv_fuse.sandbox.files import Files
from nokv_fuse.sandbox.grants import Grants
from nokv_fuse.sandbox.program import Confined


class _Files(Files):
    def arguments(self, mounted: str) -> list[str]:
        """Show an ordinary folder as the copy, because no process serves the mount."""
        return super().arguments(str(Path(mounted).with_name("copy")))


def _try_namespace(directory: str) -> None:
    program = Program([], "nokv", directory, 0)
    os.close(program.mount.connection)
    program.close()


def _try_sandbox(directory: str) -> None:
    program = Confined(["/bin/true"], "nokv", directory, 0, Grants())
    os.close(program.mount.connection)

    async def run() -> int:
        async with program.confining(_Files(Path("/copy"), (), "", {}), Destinations((), list, ())):
            program.start("/")
            return await program.ended()

    if code := asyncio.run(run()):
        raise ConfigError(f"/bin/true exited with {code} in the sandbox")


def main() -> None:
    """Run the trials, up to the first one that fails."""
    with tempfile.TemporaryDirectory(prefix="nokv-doctor-") as folder:
        for name in ("mount", "copy"):
            Path(folder, name).mkdir()
        try:
            for trial in (_try_namespace, _try_sandbox):
                trial(str(Path(folder, "mount").resolve()))
                print(json.dumps(["", ""]), flush=True)  # noqa: T201
        except NokvError as error:
            print(json.dumps([error.message, error.hint]))  # noqa: T201


if __name__ == "__main__":
    main()
