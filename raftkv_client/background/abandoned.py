"""Releases the claims of callers that were cancelled or interrupted, as soon as the store answers.

Threads do that for both clients, because a cancelled task often takes its event loop with it.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections import deque
from contextlib import closing, suppress
from typing import Final, NamedTuple

from raftkv_client.connections.local import background_work
from raftkv_client.connections.sockets import BlockingPool
from raftkv_client.latch import Latch
from raftkv_client.steps.leases import GIVE_UP_S, Hold, clock
from raftkv_client.steps.operations import Operations

__all__ = ["pending_releases", "release_later", "wait_for_releases"]

THREADS_MAX: Final = 8
"""For each client, as thousands of tasks may be cancelled at once."""


class _Release(NamedTuple):
    hold: Hold
    abandoned_at: float
    done: Latch

    @property
    def grace_s(self) -> float:
        """How much longer the end of a client or program waits for this release."""
        return self.abandoned_at + GIVE_UP_S - clock()


_Lane = tuple[int, Operations, int]
"""A process, a client, and the number of one of its threads."""
_QUEUES: Final[dict[_Lane, deque[_Release]]] = {}
"""Each has a thread, which works on the first release."""
_LOCKS: Final[dict[int, threading.RLock]] = {}
"""By process, as a child may inherit a taken one."""


def release_later(hold: Hold) -> Latch:
    """Release a hold that has ended. The result is set when that is done or given up."""
    release = _Release(hold, clock(), Latch())
    lanes = [(os.getpid(), hold.operations, number) for number in range(THREADS_MAX)]
    with _lock():
        lane = min(lanes, key=lambda each: len(_QUEUES.get(each, ())))
        if lane in _QUEUES:
            _QUEUES[lane].append(release)
        else:
            queue = deque([release])
            with suppress(RuntimeError):  # the program is ending, and the claim will expire
                threading.Thread(target=_work, args=(lane, queue), daemon=True).start()
                _QUEUES[lane] = queue
    return release.done


def pending_releases(operations: Operations | None = None) -> list[_Release]:
    """Return the releases of a client, or of all, that are still worth waiting for."""
    pending: list[_Release] = []
    for (process, client, _number), queue in _QUEUES.copy().items():
        if process == os.getpid() and operations in (None, client):
            pending += queue
    return [release for release in pending if release.grace_s > 0]


@atexit.register
def wait_for_releases(operations: Operations | None = None) -> None:
    """Wait up to `GIVE_UP_S` for the releases of a client, or of all."""
    for release in pending_releases(operations):
        release.done.wait(release.grace_s)


def _lock() -> threading.RLock:
    return _LOCKS.setdefault(os.getpid(), threading.RLock())


def _work(lane: _Lane, queue: deque[_Release]) -> None:
    with closing(BlockingPool()) as pool, background_work():
        while queue:
            hold, abandoned_at, done = queue[0]
            left_s = abandoned_at + hold.ttl + hold.operations.timeout - clock()
            if left_s > 0:
                pool.run(hold.release(left_s))
            done.set()
            with _lock():
                queue.popleft()
                if not queue:
                    _QUEUES.pop(lane, None)
