"""Requests that are permitted and cost much. They go through the JSON gateway of etcd's port, while the other clients
work; `stalls.py` says whether an event loop stood still meanwhile. Each removes its keys again.
"""

from __future__ import annotations

import http.client
import json
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final

from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.robustness.client import AS_ADMIN
from tests.robustness.cluster import AUDITED

if TYPE_CHECKING:
    from tests.robustness.faults import Run

__all__ = ["HEAVY"]

COMPARED_KEYS: Final = 2_000
COMPARES: Final = 64
READERS: Final = 20
WRITERS: Final = 6
DELETED_KEYS: Final = 50_000
LEASED_KEYS: Final = 5_000
RANGES: Final = 5_000
PUTS: Final = 1_000
"""Puts in each transaction that makes keys."""
PARTS: Final = 20
"""Nested transactions that share those puts, because etcd allows 128 operations in one."""
WATCHED_WRITES: Final = 300
PASSING: Final = frozenset({0, 429, 503, 504})
"""Statuses after which a request is repeated; 0 stands for no answer."""


def _text(key: str) -> str:
    return b64encode(key.encode()).decode()


ALL_KEYS: Final = {"key": _text(AUDITED), "range_end": _text(AUDITED + "~")}
WIDE_COMPARES: Final = [{**ALL_KEYS, "target": "VERSION", "result": "GREATER", "version": 0}] * COMPARES


def read_with_wide_compares(run: Run) -> None:
    _compare_widely(run, READERS, {"request_range": {"key": _text(AUDITED)}})


def write_with_wide_compares(run: Run) -> None:
    _compare_widely(run, WRITERS, {"request_put": {"key": _text(AUDITED)}})


def _compare_widely(run: Run, clients: int, operation: dict[str, Any]) -> None:
    """Send many transactions at once to one node. It may refuse some of them."""
    _fill(run, COMPARED_KEYS)
    node, txn = run.one(), {"compare": WIDE_COMPARES, "success": [operation]}
    with ThreadPoolExecutor(clients) as threads:
        answers = list(threads.map(lambda _: node.call_etcd("kv/txn", txn), range(clients)))
    assert all(status in PASSING or said.get("succeeded") for status, said in answers), answers
    assert _served(run, "kv/txn", txn)["succeeded"]
    _served(run, "kv/deleterange", ALL_KEYS)


def delete_widely(run: Run) -> None:
    """Delete many keys in one revision. The audit log gets a line for each."""
    _fill(run, DELETED_KEYS)
    _served(run, "kv/deleterange", ALL_KEYS)


def revoke_many_keys(run: Run) -> None:
    lease = run.choice.getrandbits(62) + 1
    _served(run, "lease/grant", {"ID": lease, "TTL": 600}, repeated="lease already exists")
    _fill(run, LEASED_KEYS, lease)
    _served(run, "lease/revoke", {"ID": lease}, repeated="lease not found")
    assert "count" not in _served(run, "kv/range", {**ALL_KEYS, "count_only": True}), "keys outlived their lease"


def watch_many_ranges(run: Run) -> None:
    """Watch ranges that overlap and are no prefixes, on one stream, while other keys are written. They begin in the
    future, so that they need no quorum and no compaction ends them.
    """
    node, first = run.one(), run.workload.revision + 10**9
    ranges = ({"key": _text(f"a/{number:05}"), "range_end": _text(f"a/{number + 7:05}")} for number in range(RANGES))
    body = "".join(json.dumps({"create_request": {**each, "start_revision": first}}) for each in ranges)

    def watch() -> bool:
        with closing(http.client.HTTPConnection("127.0.0.1", node.etcd_port)) as connection:
            try:
                connection.sock = node.open_socket()
                connection.sock.settimeout(DEADLINE_S)
                connection.sock.connect((connection.host, connection.port))
                connection.request("POST", "/v3/watch", body, AS_ADMIN)
                created = 0
                with connection.getresponse() as lines:
                    for line in lines:
                        assert b'"canceled"' not in line, line
                        created += b'"created"' in line
                        if created == RANGES:
                            run.workload.wait_for(WATCHED_WRITES)
                            return True
            except (OSError, http.client.HTTPException):  # a worker that was killed before may not be back yet
                pass
        return False

    wait_for(watch, f"{RANGES} watches")


def _fill(run: Run, count: int, lease: int = 0) -> None:
    for first in range(0, count, PUTS):
        keys = (f"{AUDITED}{number:06}" for number in range(first, first + PUTS))
        puts = [{"request_put": {"key": _text(key), "lease": lease}} for key in keys]
        parts = [{"request_txn": {"success": puts[part::PARTS]}} for part in range(PARTS)]
        _served(run, "kv/txn", {"success": parts})


def _served(run: Run, path: str, request: dict[str, Any], *, repeated: str | None = None) -> dict[str, Any]:
    """Send a request until it succeeds. `repeated` is the error that a second copy of it gets."""
    answers: list[tuple[int, dict[str, Any]]] = []

    def over() -> bool:
        answers.append(run.one().call_etcd(path, request))
        return answers[-1][0] not in PASSING

    wait_for(over, path)
    status, said = answers[-1]
    assert status == 200 or (len(answers) > 1 and repeated is not None and repeated in said["message"]), answers[-1]
    return said


HEAVY: Final[dict[str, Callable[[Run], None]]] = {
    "read with wide compares": read_with_wide_compares,
    "write with wide compares": write_with_wide_compares,
    "delete widely": delete_widely,
    "revoke many keys": revoke_many_keys,
    "watch many ranges": watch_many_ranges,
}
