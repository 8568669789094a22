"""Holds a lock and writes under it until standard input ends. Exits with an error if a write fails or is lost."""

from __future__ import annotations

import select
import sys

from raftkv_client import Client
from raftkv_client.transactions import put

if __name__ == "__main__":
    with Client(timeout=60) as db, db.lock("year", ttl=60) as lock:
        print("writing", flush=True)
        count = 0
        while not select.select([sys.stdin], [], [], 0.5)[0]:
            assert db.txn([lock.fence], [put(f"written/{count}", "x")]).succeeded, "the lock was lost"
            count += 1
        assert count
        assert all(db.get(f"written/{number}") is not None for number in range(count))
