"""Compacts the history again and again during a run, through etcd's port."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from tests.support.cluster import ClusterNode

__all__ = ["compacting"]

INTERVAL_S: Final = 1.0
"""The longest pause between two compactions."""
ANSWER_S: Final = 2.0


@contextmanager
def compacting(
    nodes: Mapping[str, ClusterNode], revision: Callable[[], int], done: Callable[[], None]
) -> Iterator[None]:
    """Within the block, a thread compacts up to `revision()` at random nodes, and calls `done` after each success.
    A revision that is still ahead is asked for again and again, and so compacted as soon as it exists.
    """
    stopping, choice = threading.Event(), random.Random(0)

    def compact() -> None:
        while not stopping.wait(choice.uniform(0, INTERVAL_S)):
            node, request = choice.choice(list(nodes.values())), {"revision": revision()}
            while not stopping.is_set():
                status, said = node.call_etcd("kv/compaction", request, ANSWER_S)
                if status == 200:
                    done()
                if "future revision" not in said.get("message", ""):
                    break

    thread = threading.Thread(target=compact, name="compactor")
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
