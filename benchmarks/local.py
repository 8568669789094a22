"""Compare a `file:` store inside a program with `raftkv up --nodes 1`: start, memory, disk, gets and puts.

python -m benchmarks.local --rounds 5
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftkv_client import Client
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_http_port

PROGRAM = """
import sys, time
began = time.perf_counter()
from raftkv_client import Client
db = Client(sys.argv[1])
db.put("key", bytes(256))
found = {"first put, ms": (time.perf_counter() - began) * 1e3}
for name, call in (("puts/s", lambda: db.put("key", bytes(256))), ("gets/s", lambda: db.get("key"))):
    began = time.perf_counter()
    for _ in range(1_000):
        call()
    found[name] = 1_000 / (time.perf_counter() - began)
found["program's memory, MiB"] = int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) / 1_024
import json
print(json.dumps(found))
"""
FIGURES = ("first put, ms", "puts/s", "gets/s", "program's memory, MiB", "disk, MB")


def inside(folder: str, url: str = "") -> dict[str, float]:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, url or f"file:{folder}"])
    return {**json.loads(output), "disk, MB": sum(each.stat().st_size for each in Path(folder).rglob("*")) / 1e6}


def with_node(folder: str) -> dict[str, float]:
    port = free_http_port(1)
    command = [sys.executable, "-m", "raftkv_server.cli", "up", "--nodes=1", f"--data-dir={folder}"]
    began, url = time.perf_counter(), f"127.0.0.1:{port}"
    with subprocess.Popen([*command, f"--http-port={port}"], stdout=subprocess.PIPE) as up, Client(url) as db:
        try:
            assert up.stdout is not None
            assert b"Try it:\n" in up.stdout
            db.put("key", bytes(256))
            first_ms = (time.perf_counter() - began) * 1e3
            return {**inside(folder, url), "first put, ms": first_ms}
        finally:
            up.terminate()
            up.communicate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = []
    for _ in range(parser.parse_args().rounds):
        with TemporaryDirectory() as one, TemporaryDirectory() as other:
            rounds.append((inside(one), with_node(other)))
    print(this_python())
    print("| | `file:` | `up --nodes 1` | ratio |\n|---|---|---|---|")
    for name in FIGURES:
        ours, theirs = (median(each[side][name] for each in rounds) for side in (0, 1))
        print(f"| {name} | {ours:,.1f} | {theirs:,.1f} | {ours / theirs:.2f} |")


if __name__ == "__main__":
    main()
