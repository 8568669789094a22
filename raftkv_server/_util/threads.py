"""Keeps a busy thread from delaying the event loop, and the event loop from delaying the log's thread."""

from __future__ import annotations

import sys
from typing import Final

__all__ = ["switch_threads_often"]

SWITCH_INTERVAL_S: Final = 0.0005
"""How long a thread may keep the GIL that another one wants. By default, each step of a request would wait 5 ms for a
storage commit, a snapshot or another client's list."""


def switch_threads_often() -> None:
    sys.setswitchinterval(SWITCH_INTERVAL_S)
