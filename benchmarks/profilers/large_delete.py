"""Measure how long a large delete blocks each node's event loop: `python -m benchmarks.large_delete`.

Three nodes delete 100,000 keys in one revision. With `--lease`, the keys belong to one lease, which is revoked.

Each node's status is polled every 5 ms. The node process responds on the loop that also sends heartbeats, so the
slowest response is an upper bound for the delay of a heartbeat. Exits with 1 if there was an election.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.rig.peers import VALUE, answer, raftkv
from raftkv_client import Client
from raftkv_core.limits import WIDE_KEYS_MAX
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block

LEASE = 7
PATIENCE_S = 60
AFTERMATH_S = 2.0
"""Time for followers to apply the delete, and for all to commit it."""


def load(url: str, keys: int, lease: str | None) -> None:
    with Client(url, timeout=PATIENCE_S) as db:
        db.put_many({f"many/{number:06}": VALUE for number in range(keys)}, lease=lease)


def slowest_status_s(url: str, done: threading.Event) -> float:
    slowest = 0.0
    while not done.wait(0.005):
        began = time.monotonic()
        answer(f"{url}/v1/status")
        slowest = max(slowest, time.monotonic() - began)
    return slowest


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--storage", default="lmdb")
    parser.add_argument("--engine", default="pysyncobj")
    parser.add_argument("--keys", type=int, default=WIDE_KEYS_MAX)
    parser.add_argument("--lease", action="store_true")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    os.environ.setdefault("RAFTKV_LIMITS__REQUEST_TIMEOUT_S", str(PATIENCE_S))  # three nodes share this machine
    port = free_block(range(3))
    span = {"key": base64.b64encode(b"many/").decode(), "range_end": base64.b64encode(b"many0").decode()}
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-bench-") as folder,
        raftkv(Path(folder), arguments.storage, 3, arguments.engine, etcd_port=port) as (urls, _process),
        ThreadPoolExecutor(len(urls)) as pool,
    ):

        def call(path: str, body: Mapping[str, object]) -> None:
            answer(f"http://127.0.0.1:{port}/v3/{path}", json.dumps(body).encode(), PATIENCE_S)

        if arguments.lease:
            call("lease/grant", {"ID": LEASE, "TTL": 3_600})
        load(urls[0], arguments.keys, f"{LEASE:016x}" if arguments.lease else None)
        time.sleep(AFTERMATH_S)
        term, done = answer(f"{urls[0]}/v1/status")["term"], threading.Event()
        stalls = [pool.submit(slowest_status_s, url, done) for url in urls]
        try:
            began = time.monotonic()
            before = answer(f"{urls[0]}/v1/status")["revision"]
            call("lease/revoke", {"ID": LEASE}) if arguments.lease else call("kv/deleterange", span)
            print(f"deleted {arguments.keys:,} keys in {time.monotonic() - began:.2f} s")
            time.sleep(AFTERMATH_S)
        finally:
            done.set()
        print("slowest status, leader first:", ", ".join(f"{each.result() * 1_000:.0f} ms" for each in stalls))
        after = answer(f"{urls[0]}/v1/status")
        elections, left = after["term"] - term, after["figures"]["state"]["keys"]
        print(f"revisions: {after['revision'] - before}, keys left: {left}, elections: {elections}")
    return 1 if elections else 0


if __name__ == "__main__":
    sys.exit(main())
