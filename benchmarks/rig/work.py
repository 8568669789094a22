"""The load generators behind the rows of `benchmarks/workloads.py`."""

from __future__ import annotations

import base64
import http.client
import json
import math
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from benchmarks.rig.peers import Measured, etcd_grpc, wrk
from tests.etcd.third_party import python_clients
from tools.go.programs import ROOT

__all__ = ["GrpcWork", "HttpList", "HttpWork", "Idle", "PythonWork", "Server", "Work", "title_of"]

CONNECTIONS: Final = 4


@dataclass(frozen=True)
class Server:
    """A running cluster: its leader's URLs, and in `roots` the pids at the top of its process trees."""

    name: str
    grpc_url: str
    http_url: str
    roots: tuple[int, ...]
    member_urls: tuple[str, ...] = ()
    """The addresses of all members for gRPC, the leader's first."""
    node_urls: tuple[str, ...] = ()
    """The addresses of all members for RaftKV's own API, the leader's first. Empty for etcd."""
    tree: Path = ROOT
    """The copy of this repository that the cluster runs."""


@dataclass(frozen=True)
class GrpcWork:
    """A workload of the Go program `etcd_grpc`. `watches` is the number of idle watches to keep open meanwhile."""

    title: str
    operation: str
    callers: int = 1
    watches: int = 0
    at_all_members: bool = False
    """Whether the client spreads its requests, as it does when it is given all addresses."""

    def measure(self, server: Server, seconds: float) -> Measured:
        found = etcd_grpc(
            ",".join(server.member_urls) if self.at_all_members else server.grpc_url,
            self.operation,
            seconds=seconds,
            workers=self.callers,
            connections=CONNECTIONS,
            watches=self.watches,
        )
        return _checked(found, server, self.title)


@dataclass(frozen=True)
class HttpWork:
    """An operation of the scripts in `wrk/`. wrk runs for whole seconds."""

    title: str
    operation: str
    callers: int = 1

    def measure(self, server: Server, seconds: float) -> Measured:
        script = "etcd.lua" if server.name == "etcd" else "raftkv.lua"
        arguments = self.operation, "linearizable"
        threads = self.callers if self.operation in ("plain", "turn") else 1  # one thread per client id
        found = wrk(
            server.http_url, script, *arguments, seconds=math.ceil(seconds), connections=self.callers, threads=threads
        )
        return _checked(found, server, self.title)


@dataclass(frozen=True)
class HttpList:
    """A range read over HTTP: a GET of `path` on RaftKV, or the range from `list/` to `range_end` on etcd's gateway.

    One response is decoded before the measurement, and must have `rows` rows and the total `count`. The measured
    responses must have the same length.
    """

    title: str
    path: str
    range_end: bytes
    rows: int
    count: int
    options: tuple[tuple[str, int], ...] = ()
    callers: int = 1

    def measure(self, server: Server, seconds: float) -> Measured:
        method, path, body = "GET", self.path, None
        if server.name == "etcd":
            key, end = (base64.b64encode(bound).decode() for bound in (b"list/", self.range_end))
            method, path = "POST", "/v3/kv/range"
            body = json.dumps({"key": key, "range_end": end, **dict(self.options)})
        with closing(http.client.HTTPConnection(urlsplit(server.http_url).netloc, timeout=60)) as connection:

            def fetch() -> bytes:
                connection.request(method, path, body)
                reply = connection.getresponse()
                content = reply.read()
                if reply.status != 200:
                    sys.exit(f"{server.name} returned {reply.status} for '{self.title}': {content[:200]!r}")
                return content

            if (found := _rows_and_count(first := fetch())) != (self.rows, self.count):
                sys.exit(f"{server.name} responded to '{self.title}' with {found[0]} rows of {found[1]}")
            began, done = time.monotonic(), 0
            while (elapsed_s := time.monotonic() - began) < seconds:
                if len(content := fetch()) != len(first):
                    sys.exit(f"{server.name} changed its response to '{self.title}': {content[-200:]!r}")
                done += 1
        return Measured(done / elapsed_s, p50_ms=0, p99_ms=0, errors=0, operations=1 + done)


@dataclass(frozen=True)
class PythonWork:
    """An operation of `python_client.py`, with one of `python_libraries.py`."""

    title: str
    operation: str
    callers: int = 1
    library: str = "Client"
    at_follower: bool = False

    def measure(self, server: Server, seconds: float) -> Measured:
        if server.name == "etcd":
            python, urls = python_clients() / "bin" / "python", server.member_urls
        else:
            python, urls = Path(sys.executable), server.node_urls
        url = urls[-1] if self.at_follower else urls[0]

        arguments = self.library, self.operation, self.callers, url, seconds, server.tree
        output = subprocess.check_output(
            [python, "-m", "benchmarks.rig.python_client", *map(str, arguments)], cwd=ROOT
        )
        return Measured(errors=0, **json.loads(output))


@dataclass(frozen=True)
class Idle:
    """Sends no requests. Each second counts as one operation."""

    title: str
    callers: int = 1

    def measure(self, _server: Server, seconds: float) -> Measured:
        time.sleep(math.ceil(seconds))
        return Measured(0, p50_ms=0, p99_ms=0, errors=0, operations=math.ceil(seconds))


Work = GrpcWork | HttpWork | HttpList | PythonWork | Idle


def title_of(work: Work) -> str:
    return work.title if work.callers == 1 else f"{work.title}, {work.callers} callers"


def _rows_and_count(content: bytes) -> tuple[int, int]:
    """Return the number of rows and the total count in a list response of either server, or in an export.

    A truncated export has status 200 too, but its count is 0.
    """
    *rows, last = map(json.loads, content.splitlines())
    if rows:
        return len(rows), last.get("rows", 0)
    return len(last.get("rows", last.get("kvs", ()))), int(last.get("count", 0))


def _checked(found: Measured, server: Server, title: str) -> Measured:
    if found.errors:
        sys.exit(f"{server.name}: {found.errors} requests of '{title}' failed or got a wrong response")
    if not found.operations:
        sys.exit(f"{server.name}: no request of '{title}' completed; raise --seconds")
    return found
