"""Loads a node with the Python client, and prints the number of operations and their mean duration as JSON.

`work.py` runs this file as a script, so that each copy of the repository is measured with its own client.
"""

from __future__ import annotations

import json
import queue
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Final

from raftkv_client import Client

CONTENDERS: Final = 8
VALUE: Final = "v" * 256

Workload = Callable[[str, float], tuple[int, float]]
"""Takes a URL and the seconds to run. Returns the number of operations, and the mean seconds of one."""


def until(end: float) -> Iterator[None]:
    """Yield once, and again until the time `end`."""
    yield
    while time.perf_counter() < end:
        yield


def connect(url: str) -> Client:
    db = Client(url)
    db.get("bench", level="stale")
    return db


def puts(url: str, seconds: float) -> tuple[int, float]:
    with connect(url) as db:
        began = time.perf_counter()
        count = len([db.put("bench", VALUE) for _ in until(began + seconds)])
        return count, (time.perf_counter() - began) / count


def locks(url: str, seconds: float, contenders: int = 1) -> tuple[int, float]:
    """Take and release one lock. Each contender is a thread with its own client."""
    clients, holding = [connect(url) for _ in range(contenders)], threading.Lock()
    began = time.perf_counter()

    def contend(db: Client) -> int:
        count = 0
        with db:
            for _ in until(began + seconds):
                with db.lock("bench"):
                    if not holding.acquire(blocking=False):
                        raise RuntimeError("two clients hold the lock")
                    time.sleep(0)
                    holding.release()
                count += 1
        return count

    with ThreadPoolExecutor(contenders) as threads:
        count = sum(threads.map(contend, clients))
    return count, (time.perf_counter() - began) / count


def events(url: str, seconds: float) -> tuple[int, float]:
    """Time from the start of a put to its event at another client. The next put follows at once."""
    arrivals: queue.SimpleQueue[float] = queue.SimpleQueue()
    delays = []
    with connect(url) as db, connect(url) as watcher, closing(watcher.watch("watched")) as watch:

        def follow() -> None:
            for _change in watch:
                arrivals.put(time.perf_counter())

        threading.Thread(target=follow, daemon=True).start()
        for _ in until(time.perf_counter() + seconds):
            began = time.perf_counter()
            db.put("watched", VALUE)
            delays.append(arrivals.get(timeout=60) - began)
    return len(delays), statistics.fmean(delays)


WORKLOADS: Final[dict[str, Workload]] = {
    "put": puts,
    "lock": locks,
    "contended-lock": lambda url, seconds: locks(url, seconds, CONTENDERS),
    "event": events,
}

if __name__ == "__main__":
    operation, address, duration_s = sys.argv[1:]
    print(json.dumps(WORKLOADS[operation](address, float(duration_s))))
