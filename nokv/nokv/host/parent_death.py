"""Lets the kernel notify a process of the end of its parent."""

from __future__ import annotations

import ctypes
import sys
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def set_parent_death_signal(number: int) -> None:
    """Request a signal for when the thread that started this process ends. Raises OSError.

    No signal comes if the parent has ended already, or on other systems than Linux.
    """
    if sys.platform == "linux":
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
