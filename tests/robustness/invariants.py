"""Examines a running node's data and its consistency, and finds the leaders in the nodes' logs."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import msgpack
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.snapshots.snapshot import install
from raftkv_testing.deployment import Answer, Deployment, wait_for
from raftkv_testing.verify import contradictions
from tests.support.commands import raftkv

__all__ = ["duplicate_leaders", "raftkv", "rows", "unsound"]

LED = re.compile(r" role node=(\S+) role=leader term=(\d+) ")
"""Matches the log line of a node that became leader."""


def rows(node: Deployment) -> dict[bytes, bytes]:
    """Fetch every key and value over HTTP."""
    found: dict[bytes, bytes] = {}
    path = "/v1/kv?limit=1000"
    while path:
        page = _page(node, path)
        found.update((row["key"], row["value"]) for row in page["rows"])
        path = page.get("next", "")
    return found


def _page(node: Deployment, path: str) -> Any:
    """Fetch a page. Retry while the worker has not reconnected to the node."""
    answers: list[Answer] = []

    def answered() -> bool:
        answers.append(node.request("GET", path, headers={"Accept": "application/msgpack"}))
        return answers[-1].status == 200

    try:
        wait_for(answered, f"an answer to {path}")
    except AssertionError as error:
        raise AssertionError(f"{error}: {answers[-1]}") from None
    return msgpack.unpackb(answers[-1].body)


def unsound(node: Deployment) -> list[str]:
    """Return the inconsistencies in a ready node's store: digest, counters and indexes. Also return each
    suspicion of damage in its log, as a repair would hide both an inconsistency and a false alarm."""
    with _transaction(node) as txn:
        return [*contradictions(txn), *re.findall(r".*store (?:seems|is) damaged.*", node.output())]


def duplicate_leaders(logs: Iterable[str]) -> list[str]:
    """Describe each term that had more than one leader, according to the logs."""
    led: dict[int, set[str]] = defaultdict(set)
    for log in logs:
        for node_id, term in LED.findall(log):
            led[int(term)].add(node_id)
    if not led:
        return ["no node says that it ever led"]
    return [f"term {term} was led by {' and by '.join(sorted(who))}" for term, who in led.items() if len(who) > 1]


@contextmanager
def _transaction(node: Deployment) -> Iterator[ReadTransaction]:
    if node.storage == "lmdb":
        from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
        from raftkv_storage_lmdb.plugin import LmdbSettings

        reader = LmdbStorage.open_reader(node.data / "storage", LmdbSettings())
        try:
            with reader.read() as txn:
                yield txn
        finally:
            reader.close()
        return
    # Other processes cannot read an in-memory store, but a backup copies it row by row.
    backup = node.folder / "examined"
    made = raftkv("backup", backup, "--config", node.config, "--force", enter=node.enter)
    assert made.returncode == 0, made.stderr
    storage = MemoryStorage(node.folder, None)
    try:
        restore = storage.begin_restore()
        install([backup.read_bytes()], restore)
        restore.activate()
        with storage.read() as txn:
            yield txn
    finally:
        storage.close()
