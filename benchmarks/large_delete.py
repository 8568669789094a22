"""Delete 100,000 keys as one change on three nodes, and show how long each node's event loop stood still meanwhile:
`python -m benchmarks.large_delete`.

Each node is asked for its status without pause. The node process answers that on the loop that also sends heartbeats,
so the slowest answer is an upper limit for their delay. Exits with 1 if there was an election.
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
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.peers import VALUE, answer, raftkv
from raftkv_core.limits import WIDE_KEYS_MAX
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block

AT_ONCE = 1_000
PATIENCE_S = 60
AFTERMATH_S = 2.0
"""Time for followers to apply the delete, and for all to commit it."""


def load(url: str) -> None:
    for first in range(0, WIDE_KEYS_MAX, AT_ONCE):
        puts = [{"op": "put", "key": f"many/{first + n:06}", "value": VALUE.decode()} for n in range(AT_ONCE)]
        body = json.dumps({"then": puts}).encode()
        request = urllib.request.Request(f"{url}/v1/txn", body, {"content-type": "application/json"})
        urllib.request.urlopen(request, timeout=PATIENCE_S).close()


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
        load(urls[0])
        time.sleep(AFTERMATH_S)
        term, done = answer(f"{urls[0]}/v1/status")["term"], threading.Event()
        stalls = [pool.submit(slowest_status_s, url, done) for url in urls]
        try:
            began = time.monotonic()
            deleted = answer(f"http://127.0.0.1:{port}/v3/kv/deleterange", json.dumps(span).encode(), PATIENCE_S)[
                "deleted"
            ]
            print(f"deleted {int(deleted):,} keys in {time.monotonic() - began:.2f} s")
            time.sleep(AFTERMATH_S)
        finally:
            done.set()
        print("slowest status, leader first:", ", ".join(f"{each.result() * 1_000:.0f} ms" for each in stalls))
        elections = answer(f"{urls[0]}/v1/status")["term"] - term
        print(f"elections: {elections}")
    return 1 if elections else 0


if __name__ == "__main__":
    sys.exit(main())
