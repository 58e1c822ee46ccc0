"""Import obstore, and keep its threads from harming a fork or the end of the process.

A fork does not copy them, so in the child every request would wait for ever. The child loads the
library once more, from a copy: the system loads the same file only once.
"""

from __future__ import annotations

import atexit
import importlib
import importlib.machinery
import importlib.util
import os
import shutil
import sys
import threading
import time
from types import ModuleType
from typing import Final

from nokv.errors import NotSupported

LIBRARY: Final = "obstore._obstore"
MFD_CLOEXEC: Final = 1
EXIT_POLL_S: Final = 0.001
EXIT_POLLS: Final = 1000

_lock = threading.Lock()
_process = os.getpid()
"""The process that can use the imported obstore."""
_inherited: list[ModuleType] = []
"""The parent's modules. Nothing may be freed that belongs to its threads."""


def import_obstore() -> ModuleType:
    """Return the module `obstore`, usable in this process.

    Raises:
        NotSupported: the parent process used it, and this system cannot load it twice.
    """
    global _process  # noqa: PLW0603
    with _lock:
        if _process != os.getpid() and LIBRARY in sys.modules:
            _load_again()
        _process = os.getpid()
    return importlib.import_module("obstore")


def _load_again() -> None:
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)  # the Python of conda lacks os.memfd_create
    if not hasattr(libc, "memfd_create"):
        message = "this process was forked after its parent used S3"
        raise NotSupported(message, hint="start processes with the method 'spawn'")
    path = sys.modules[LIBRARY].__file__
    assert path is not None
    names = [name for name in sys.modules if name.partition(".")[0] == "obstore"]
    _inherited.extend(sys.modules.pop(name) for name in names)
    copy = libc.memfd_create(b"obstore", MFD_CLOEXEC)  # stays open, so the name below is unique
    if copy < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with open(path, "rb") as source, open(copy, "wb", closefd=False) as target:
        shutil.copyfileobj(source, target)
    name = f"/proc/{os.getpid()}/fd/{copy}"
    loader = importlib.machinery.ExtensionFileLoader(LIBRARY, name)
    spec = importlib.util.spec_from_loader(LIBRARY, loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    loader.exec_module(module)
    sys.modules[LIBRARY] = module


@atexit.register
def _await_threads() -> None:
    """Wait until no thread of obstore is handing a result to an event loop.

    Python ends threads that need the interpreter later, and Rust then aborts the process.
    """
    for _ in range(EXIT_POLLS if LIBRARY in sys.modules else 0):
        own = {thread.ident for thread in threading.enumerate()}
        if sys._current_frames().keys() <= own:  # noqa: SLF001 - it is documented
            return
        time.sleep(EXIT_POLL_S)


def _forked() -> None:
    global _lock  # noqa: PLW0603
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)
