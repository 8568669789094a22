"""Releases the locks and leases that a cancellation, an interrupt or an outage left behind, as soon as the store
responds.

Threads do that for both clients, because a cancelled task often takes its event loop with it.
"""

from __future__ import annotations

import atexit
import os
import time
from collections import deque
from contextlib import closing, suppress
from functools import partial
from typing import Final

from raftkv_client.connections.blocking_pool import BlockingPool
from raftkv_client.connections.local import background_work
from raftkv_client.connections.tracing import leave_trace
from raftkv_client.forks import process_mutex, start_daemon
from raftkv_client.latch import Latch
from raftkv_client.steps.leases import GIVE_UP_S, Hold, clock
from raftkv_client.steps.operations import Operations

__all__ = ["limit_releases", "pending_releases", "release_later", "wait_for_releases"]

THREADS_MAX: Final = 8
"""Limit on release threads per client, as thousands of tasks may be cancelled at once."""
OUTAGE_MAX_S: Final = 3_600.0
"""How long a release is retried beyond its time to live, as leases do not age while the store is down."""
_BACKOFF_S: Final = 0.2


class _Release:
    def __init__(self, hold: Hold) -> None:
        self.hold = hold
        self.abandoned_at = clock()
        self.extra_s = OUTAGE_MAX_S
        self.done = Latch()

    @property
    def retry_time_left_s(self) -> float:
        """The seconds for which this release will still be retried."""
        return self.abandoned_at + self.hold.ttl + self.extra_s - clock()

    @property
    def grace_s(self) -> float:
        """The seconds for which `close()` or interpreter exit will still wait for this release."""
        return self.abandoned_at + GIVE_UP_S - clock()


_WorkerKey = tuple[int, Operations, int]
"""Identifies a release thread: process id, client and thread number."""
_QUEUES: Final[dict[_WorkerKey, deque[_Release]]] = {}
"""The pending releases of each thread, which works on the first in its queue."""


def release_later(hold: Hold) -> Latch:
    """Release a lease or lock on a background thread. The returned latch is set on success or when retries stop."""
    release = _Release(hold)
    workers = [(os.getpid(), hold.operations, number) for number in range(THREADS_MAX)]
    with process_mutex():
        least_busy = min(workers, key=lambda each: len(_QUEUES.get(each, ())))
        if least_busy in _QUEUES:
            _QUEUES[least_busy].append(release)
        else:
            queue = deque([release])
            # No thread can start while the interpreter exits. The lease then simply expires.
            with suppress(RuntimeError):
                start_daemon(partial(_run_worker, least_busy, queue))
                _QUEUES[least_busy] = queue

    return release.done


def limit_releases(operations: Operations) -> None:
    """Limit how long a closing client keeps retrying to release its locks and leases in the background.

    Each release is retried only for its lease's time to live plus the client's timeout.
    """
    for release in _list_releases(operations):
        release.extra_s = operations.timeout


def pending_releases(operations: Operations | None = None) -> list[_Release]:
    """Return the background releases that the caller should wait for, for one client or by default for all."""
    if operations and operations.nodes.would_deadlock:
        return []
    return [release for release in _list_releases(operations) if release.grace_s > 0]


def _list_releases(operations: Operations | None) -> list[_Release]:
    pending: list[_Release] = []
    for (process, client, _number), queue in _QUEUES.copy().items():
        if process == os.getpid() and operations in (None, client):
            pending += queue
    return pending


@atexit.register
def wait_for_releases(operations: Operations | None = None) -> None:
    """Wait up to `GIVE_UP_S` for the background releases of one client, or by default of all clients."""
    for release in pending_releases(operations):
        release.done.wait(release.grace_s)


def _run_worker(worker_key: _WorkerKey, queue: deque[_Release]) -> None:
    """Release the queued locks in order, on a background thread that ends when the queue is empty."""
    leave_trace()
    with closing(BlockingPool()) as pool, background_work():
        while queue:
            # The release stays in the queue meanwhile, so that a closing client can find it and wait for it.
            release = queue[0]
            _release_with_retries(release, pool)
            release.done.set()
            with process_mutex():
                queue.popleft()
                if not queue:
                    _QUEUES.pop(worker_key, None)


def _release_with_retries(release: _Release, pool: BlockingPool) -> None:
    """Retry a release until it succeeds or its time is up. A forked child leaves the release to its parent."""
    hold = release.hold
    while hold.needs_release and release.retry_time_left_s > 0 and not hold.is_inherited:
        pool.run(hold.release(hold.operations.timeout))
        if hold.needs_release:
            time.sleep(_BACKOFF_S)
