"""A program that repeatedly works under a lock, following docs/use/client.md.

    python -m tests.client.sharing FOLDER URLS

`Shared` holds its records and the resource that the lock protects.
"""

from __future__ import annotations

import os
import random
import sys
import time
from contextlib import suppress
from pathlib import Path

from raftkv_client import Client, Lost
from raftkv_client.steps.leases import clock
from tests.robustness.holders import Shared

TTL_S = 2.0
WORK_S = 0.1
"""Longest time between checking the lock and writing. The fence stops a program that is paused in between."""


def main(folder: Path, urls: str) -> None:
    """Work until this process is killed, or until nobody is left to kill it."""
    shared, parent = Shared(folder), os.getppid()
    choice = random.Random(os.getpid())
    with Client(urls) as db:
        while os.getppid() == parent:
            with suppress(Lost), db.lock("job", ttl=TTL_S, holder=str(os.getpid())) as lock:
                for _time in range(choice.randint(1, 10)):
                    looked_s = clock()
                    if lock.lost:
                        break
                    time.sleep(choice.uniform(0, WORK_S))
                    shared.write(lock.token, looked_s, looked_s)  # it was held at least until then


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
