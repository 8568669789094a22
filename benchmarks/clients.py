"""Compare Python clients, each with its own server, one node on this machine: `python -m benchmarks.clients --help`.

One thread gets and puts a key of 256 bytes with `raftkv_client`, python-etcd3 and redis-py in turns. The other two
have conflicting requirements (python-etcd3 needs an old protobuf), so they come from a separate environment:

    python -m venv ../clients
    ../clients/bin/pip install etcd3 redis "protobuf<3.21"
    python -m benchmarks.clients --python ../clients/bin/python

Redis acknowledges writes from memory and syncs a second later; the others sync first. Needs Go and
`redis-server`.

`--alone` needs none of this: it measures the processor time of `raftkv_client` itself, with constant answers.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from benchmarks.peers import etcd, need, raftkv
from raftkv_client import Client
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_ports

CLIENTS = {
    "raftkv_client": (
        "from raftkv_client import Client; db = Client(f'http://127.0.0.1:{port}'); get = db.get; put = db.put"
    ),
    "python-etcd3": "import etcd3; db = etcd3.client(port=port); get = db.get; put = db.put",
    "redis-py": "import redis; db = redis.Redis(port=port); get = db.get; put = db.set",
}
LOOP = """
import json, sys, time
port, seconds = int(sys.argv[1]), float(sys.argv[2])
{client}
put("bench", "v" * 256)
rates = []
for call in (lambda: get("bench"), lambda: put("bench", "v" * 256)):
    calls, began = 0, time.perf_counter()
    while time.perf_counter() < began + seconds:
        call()
        calls += 1
    rates.append(calls / (time.perf_counter() - began))
print(json.dumps(rates))
"""


@contextmanager
def redis(folder: Path) -> Iterator[int]:
    """Run Redis and yield its port. It appends changes to a file and syncs that every second."""
    (port,) = free_ports(1)
    argv = ["redis-server", "--port", str(port), "--dir", str(folder), "--appendonly", "yes", "--bind", "127.0.0.1"]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL) as process:
        try:
            while True:
                try:
                    socket.create_connection(("127.0.0.1", port), 1).close()
                    break
                except OSError:
                    if process.poll() is not None:
                        sys.exit(f"redis-server ended with status {process.returncode}")
                    time.sleep(0.01)
            yield port
        finally:
            process.terminate()


GOT = (
    b'HTTP/1.1 200 OK\r\ncontent-type: application/octet-stream\r\netag: "7"\r\nraftkv-revision: 7\r\n'
    b"raftkv-level: linearizable\r\nraftkv-node: node1\r\ncontent-length: 256\r\n\r\n" + b"v" * 256
)
DONE = b'HTTP/1.1 204 No Content\r\netag: "7"\r\nraftkv-revision: 7\r\nraftkv-node: node1\r\n\r\n'


def alone(rounds: int, calls: int = 2_000) -> None:
    """Print the processor time of each call, from the best round: other processes slow down the rest."""
    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)) as listener:
        server = os.fork()
        if server == 0:
            connection = listener.accept()[0]
            while asked := connection.recv(65536):
                connection.sendall(GOT if asked.startswith(b"GET") else DONE)
            os._exit(0)
    try:
        with Client(f"http://127.0.0.1:{port}") as db:
            for what, call in (("get", lambda: db.get("bench")), ("put", lambda: db.put("bench", "v" * 256))):
                spent = []
                for _ in range(rounds):
                    began = time.thread_time()
                    for _ in range(calls):
                        call()
                    spent.append((time.thread_time() - began) / calls)
                print(f"{what}: {1e6 * min(spent):.0f} µs of processor time")
    finally:
        os.kill(server, signal.SIGKILL)
        os.waitpid(server, 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--python", default=sys.executable, help="interpreter with etcd3 and redis")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement")
    parser.add_argument("--alone", action="store_true", help="measure raftkv_client without any server")
    arguments = parser.parse_args()
    if arguments.alone:
        alone(arguments.rounds)
        return
    need("redis-server")
    rates: dict[str, list[list[float]]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        urls, _process = stack.enter_context(raftkv(folder, "lmdb"))
        ports = {
            "raftkv_client": urlsplit(urls[0]).port,
            "python-etcd3": urlsplit(stack.enter_context(etcd(folder))[0]).port,
            "redis-py": stack.enter_context(redis(folder)),
        }
        for _ in range(arguments.rounds):
            for client, lines in CLIENTS.items():
                python = sys.executable if client == "raftkv_client" else arguments.python
                argv = [python, "-c", LOOP.format(client=lines), str(ports[client]), str(arguments.seconds)]
                rates[client].append(json.loads(subprocess.run(argv, check=True, capture_output=True).stdout))
    print(f"{this_python()}, for raftkv_client and its server")
    for operation, which in enumerate(("gets", "puts")):
        print(f"{which} a second by one thread, median of {arguments.rounds} rounds:")
        for client, rounds in rates.items():
            print(f"  {client:15}{statistics.median(each[operation] for each in rounds):8.0f}")


if __name__ == "__main__":
    main()
