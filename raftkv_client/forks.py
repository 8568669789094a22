"""Lets cached views and lease renewals continue in a forked child, which has none of its parent's threads.

Servers written in C may fork without running Python's hooks. So the fork hooks only make a child react sooner: every
per-process object also detects a fork by comparing process ids.
"""

from __future__ import annotations

import _thread
import mmap
import os
import sys
import threading
from collections.abc import Callable
from typing import Final

from raftkv_client import system

__all__ = ["call_after_fork", "is_uwsgi_master", "process_mutex", "shared_float", "start_daemon"]

_UNUSED: Final[dict[int, list[memoryview[float]]]] = {}
"""Unallocated floats in shared memory, by the process that may allocate them."""
_MUTEXES: Final[dict[int, threading.RLock]] = {}


def call_after_fork(function: Callable[[], None]) -> None:
    """Call a function in each child of `os.fork` or uWSGI, perhaps twice."""
    system.at_fork(function)
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi:
        earlier = getattr(uwsgi, "post_fork_hook", None)

        def hook() -> None:
            function()
            if earlier:
                earlier()

        vars(uwsgi)["post_fork_hook"] = hook


def is_uwsgi_master() -> bool:
    """Return whether this process will fork uWSGI's workers, and so must start no threads.

    uWSGI forks without the GIL: if one of our threads holds it at that moment, the workers hang forever.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return False
    # Without a master process, `masterpid()` is 0, and the first worker forks the others.
    return uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


def process_mutex() -> threading.RLock:
    """Return a mutex for brief bookkeeping. Each process has its own, as a child may inherit a locked one."""
    return _MUTEXES.get(os.getpid()) or _MUTEXES.setdefault(os.getpid(), threading.RLock())


def start_daemon(function: Callable[[], None], name: str | None = None) -> None:
    """Run a function on a daemon thread, also from a fork hook. Raises RuntimeError if no thread can start."""
    if "gevent.monkey" in sys.modules:
        # `Thread.start` would run gevent's loop before gevent has reset it for the child, and a look-up would hang.
        # And a `Thread` ends with a KeyError if gevent has patched since its start.
        _thread.start_new_thread(function, ())
    else:
        threading.Thread(target=function, name=name, daemon=True).start()


def shared_float(value: float) -> memoryview[float]:
    """Allocate one float in shared memory, at index 0. Children that are forked later see its updates.

    It is never reused, as a child may still read it. A page is freed with the last of its floats.
    """
    try:
        cell = _UNUSED[os.getpid()].pop()
    except LookupError:
        page = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")
        cell, *others = (page[at : at + 1] for at in range(len(page)))
        _UNUSED.clear()
        _UNUSED[os.getpid()] = others
    cell[0] = value
    return cell
