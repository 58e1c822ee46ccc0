"""Startup checks of every program: assertions must be on, and the needed packages installed.

Assertions stop a node before it acts on a broken state. `python -O` and `PYTHONOPTIMIZE` remove
them, so each entry point calls `refuse_optimised` first.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec

EXIT_REFUSED = 2
"""Exit code if a check fails: the same as for wrong usage."""

EXTRAS = {
    "agent": ("mcp", "re2", "yaml"),
    "server": ("crc32c", "cryptography", "lmdb", "pysyncobj", "uvloop"),
    "gateway": ("anycrc", "httptools", "uvicorn", "cryptography", "uvloop"),
    "console": ("jinja2", "markupsafe", "pygments", "starlette"),
    "csi": ("google", "grpc"),
    "campaign": ("docker", "requests", "testcontainers"),
}
"""The modules that each extra of the package installs."""


def refuse_optimised() -> None:
    """Exit with an error message if assertions are off.

    Raises:
        SystemExit: with `EXIT_REFUSED`, if this interpreter removes assertions.
    """
    if __debug__:
        return
    sys.stderr.write(
        "nokv: refusing to start: assertions are off (python -O or PYTHONOPTIMIZE is set), and\n"
        "they protect the data. Start it without -O and with PYTHONOPTIMIZE unset.\n"
    )
    raise SystemExit(EXIT_REFUSED)


def need_extra(extra: str) -> None:
    """Raise ModuleNotFoundError if a module of an extra is not installed."""
    for module in EXTRAS[extra]:
        if find_spec(module) is None:
            raise ModuleNotFoundError(f"No module named {module!r}", name=module)


def install_hint(extra: str = "") -> str:
    """Return how to install the package or an extra. It is not published on PyPI."""
    target = f"'.[{extra}]'" if extra else "."
    return f"in a clone of the repository, run: pip install {target}"


def missing_extra(error: ImportError) -> str:
    """Return a message naming the extra that contains a missing module; empty if none does."""
    module = (error.name or "").partition(".")[0]
    for extra, modules in EXTRAS.items():
        if module in modules:
            return (
                f"the module {module} is not installed; it belongs to the extra {extra!r}\n"
                f"hint: {install_hint(extra)}"
            )
    return ""
