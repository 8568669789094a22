"""The table of workloads for `benchmarks.compare`: puts, gets, watches, lists, transactions and locks.

etcd's Go client sends the requests to the leader, or to "all members", and checks the responses. The rows "HTTP"
compare RaftKV's own API with etcd's JSON gateway; those responses are decoded only outside the measured time. RaftKV
caches the counts of large ranges. In the rows "new range", each request or list has a new upper bound.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from benchmarks.rig.work import GrpcWork, HttpList, HttpWork, Idle, PythonWork, Work

__all__ = ["ALL_WORK", "DEFAULT_WORK"]

IDLE: Final = Idle("an idle second")
MIXED_WORK: Final = tuple(
    GrpcWork(f"all members: {title}", operation, callers, at_all_members=True)
    for title, operation, callers in (
        ("half gets, half puts", "half-gets", 1),
        ("half gets, half puts", "half-gets", 8),
        ("half gets, half puts", "half-gets", 64),
        ("95 % gets", "mostly-gets", 8),
        ("get, then compare-and-set", "get-then-set", 8),
        ("get beside a writer", "beside-writer", 1),
        ("put", "put", 8),
        ("get", "get", 8),
    )
)
GRPC_WORK: Final = (
    GrpcWork("put", "put"),
    GrpcWork("put", "put", 64),
    GrpcWork("get", "get"),
    GrpcWork("get", "get", 64),
    GrpcWork("a put, then a get", "put-get"),
    GrpcWork("a put, then a get", "put-get", 64),
    GrpcWork("watch event", "watch", 64),
    GrpcWork("a page of 500 from 50,000 keys, with its count", "page"),
    GrpcWork("such a page of a new range", "first-page"),
    GrpcWork("all 50,000 keys in such pages, new range", "all-pages"),
    GrpcWork("count of 50,000 keys", "count"),
    GrpcWork("such a count of a new range", "first-count"),
    GrpcWork("10,000 keys without values", "keys"),
    GrpcWork("10,000 keys of 1 KiB", "list"),
    GrpcWork("20 keys", "short-list", 16),
    GrpcWork("a transaction of two gets", "reading-txn", 16),
    GrpcWork("100 puts in a transaction", "batch", 4),
    GrpcWork("compare-and-set", "compare-and-set", 64),
    GrpcWork("lock and release", "lock"),
    GrpcWork("lock and release", "lock", 8),
    GrpcWork("lock and release, each its own", "own-lock", 32),
    GrpcWork("keep-alive", "keep-alive", 16),
)
HTTP_WORK: Final = (
    HttpWork("HTTP: put", "put"),
    HttpWork("HTTP: put", "put", 64),
    HttpWork("HTTP: get", "get"),
    HttpWork("HTTP: get", "get", 64),
    HttpList(
        "HTTP: a page of 500, with its count",
        "/v1/kv?prefix=list/&limit=500&count",
        b"list0",
        rows=500,
        count=50_000,
        options=(("limit", 500),),
    ),
    HttpList(
        "HTTP: count of 50,000 keys",
        "/v1/kv?prefix=list/&limit=0&count",
        b"list0",
        rows=0,
        count=50_000,
        options=(("count_only", True),),
    ),
    HttpList("HTTP: export of 10,000 keys", "/v1/export?prefix=list/0", b"list/1", rows=10_000, count=10_000),
)
PYTHON_WORK: Final = (
    PythonWork("Python: put", "put"),
    PythonWork("Python: lock and release", "lock"),
    PythonWork("Python: lock and release", "lock", 8),
    PythonWork("Python: a new lock for every two requests", "new_lock", 2),
    PythonWork("Python: a new lock for every two requests", "new_lock", 8),
    PythonWork("Python: from a put to its event", "event"),
    PythonWork("Python: list of 1,000 keys", "list"),
    PythonWork("Python: list of 1,000 keys with attributes", "list_typed"),
)
"""Rows for comparisons of two trees. `benchmarks.python_clients` compares them with etcd."""
ALL_WORK: Final[Sequence[Work]] = (IDLE, *MIXED_WORK, *GRPC_WORK, *HTTP_WORK, *PYTHON_WORK)
DEFAULT_WORK: Final[Mapping[str, Sequence[Work]]] = {
    "sidecar": (IDLE, *MIXED_WORK, *GRPC_WORK, *HTTP_WORK),
    "pysyncobj": (IDLE, *MIXED_WORK, *GRPC_WORK),
    "solo": GRPC_WORK[:4],
}
"""The rows for each consensus engine, unless `--only` chooses among all rows."""
