"""Uses a generated cluster on each of its ports, and compares the results with a model: a dictionary."""

from __future__ import annotations

import json
import random
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_client import RequestError
from raftkv_client.transactions import compare, put
from raftkv_testing.deployment import wait_for
from tests.configurations.cluster import JWT_USER, Cluster
from tests.support.cluster import PATIENCE_S, ClusterNode
from tests.support.commands import said_here

LARGE_BYTES = 1_200_000
WRITERS = 4


class Workload:
    """All keys of the model begin with `k/`."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._dice = random.Random(seed)
        self._model: dict[str, bytes] = {}
        self._has_http = "http" in cluster.row["transport"]
        self._has_etcd = "etcd" in cluster.row["transport"]

    # ---------------------------------------------------------------- nodes

    def start(self, *nodes: ClusterNode) -> None:
        """Start the nodes, and return when each serves the model on each port."""
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            wait_for(lambda node=node: self._is_ready(node), f"readiness of {node.node_id}", PATIENCE_S)
        if self._cluster.row["clients"] == "jwt" and not self._model:
            self._add_user(nodes[0])
        self.compare(*nodes)

    def _is_ready(self, node: ClusterNode) -> bool:
        assert node.process.poll() is None, f"{node.node_id} exited:\n{node.output()}"
        status = said_here("status", "--json", "--config", node.config)
        return bool(status.stdout) and json.loads(status.stdout)["ready"]

    def _add_user(self, node: ClusterNode) -> None:
        words = ("token", "add", JWT_USER, "--write", "*", "--no-token", "--config", node.config)
        wait_for(lambda: said_here(*words).returncode == 0, "a new user", PATIENCE_S)

    def stop_and_salvage(self) -> None:
        """Stop all nodes. Each store then holds the model, also after `raftkv shrink`."""
        for node in self._cluster.nodes:
            node.process.terminate()
        for node in self._cluster.nodes:
            assert node.ended() == 0

        node = self._cluster.nodes[-1]
        shrunk = said_here("shrink", "--config", node.config, check=True)
        assert ("nothing to do" in shrunk.stdout) == (node.storage == "memory")
        file = self._cluster.folder / "salvaged.ndjson"
        said_here("salvage", file, "--config", node.config, check=True)
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        salvaged = {row["key"]: _value_of(row) for row in rows if row.get("key", "").startswith("k/")}
        assert salvaged == self._model

    def await_backup(self) -> None:
        """Wait until the continuous backup has as many keys as the store."""
        folder = self._cluster.folder
        source = ("--target", folder / "backups", "--key-file", folder / "backup.key")
        words = ("backups", "verify", "--json", "--max-age", "1h", *source)

        def has_all_keys() -> bool:
            verified = said_here(*words)
            return bool(verified.stdout) and json.loads(verified.stdout)["keys"] == len(self._model)

        wait_for(has_all_keys, "a complete backup", PATIENCE_S)

    # ---------------------------------------------------------------- requests

    def use(self) -> None:
        """Use each feature on each port, and compare all nodes with the model."""
        if self._has_http:
            self._write_over_http()
            self._coordinate_over_http()
        if self._has_etcd:
            self._use_etcd()
        self.compare(*self._cluster.nodes)

    def write_large_values(self, node: ClusterNode) -> None:
        for number in range(8):
            self._put(node, f"k/large/{number % 3}", self._new_value(LARGE_BYTES))

    def compare(self, *nodes: ClusterNode) -> None:
        for node in nodes:
            if self._has_http:
                assert self._list_over_http(node) == self._model, node.node_id
            if self._has_etcd:
                rows = self._call(node, "KV/Range", key=b"k/", range_end=b"k0").kvs
                assert {row.key.decode(): row.value for row in rows} == self._model, node.node_id

    def _new_value(self, size: int) -> bytes:
        return self._dice.randbytes(min(size, self._cluster.row["limits.value_bytes"]))

    def _put(self, node: ClusterNode, key: str, value: bytes) -> None:
        if self._has_http:
            with self._cluster.client(node) as db:
                db.put(key, value)
        else:
            self._call(node, "KV/Put", key=key.encode(), value=value)
        self._model[key] = value

    def _list_over_http(self, node: ClusterNode) -> dict[str, bytes]:
        def list_keys() -> dict[str, bytes]:
            with self._cluster.client(node) as db:
                return {entry.key: entry.value for entry in db.range("k/")}

        return _retry(list_keys, "a list")

    def _write_over_http(self) -> None:
        with self._cluster.client(*self._cluster.nodes) as db:
            values = {f"k/{number:02}": self._new_value(200) for number in range(16)}
            values["k/" + "long" * 250] = self._new_value(10)
            values["k/large/0"] = self._new_value(LARGE_BYTES)
            with ThreadPoolExecutor(WRITERS) as pool:
                list(pool.map(db.put, values, values.values()))
            self._model |= values

            assert db.txn([compare("k/00", "version", ">", 0)], [put("k/a", "1"), put("k/b", "2")]).succeeded
            self._model |= {"k/a": b"1", "k/b": b"2"}

            assert db.delete_range(start="k/10", end="k/13") == 3
            for key in ("k/10", "k/11", "k/12"):
                del self._model[key]

            with pytest.raises(RequestError, match="value"):
                db.put("k/too-large", bytes(self._cluster.row["limits.value_bytes"] + 1))

    def _coordinate_over_http(self) -> None:
        nodes = self._cluster.nodes
        with self._cluster.client(nodes[0]) as one, self._cluster.client(nodes[-1]) as other:
            with other.watch("k/watched") as changes:
                self._model["k/watched"] = self._new_value(10)
                revision = one.put("k/watched", self._model["k/watched"])
                assert changes.wait(PATIENCE_S).revision == revision

            with other.view("k/0", decode=bytes) as view:
                expected = {key.removeprefix("k/0"): value for key, value in self._model.items() if key[2] == "0"}
                assert dict(view.items()) == expected

            with one.lock("job", ttl=PATIENCE_S):
                assert other.lock("job").acquire(timeout=0) is False
            with other.lock("job", ttl=PATIENCE_S):
                one.put("expiring", "x", ttl=1)

            with one.lease(PATIENCE_S) as lease:
                one.put("leased", "x", lease=lease)
            assert other.get("leased") is None
            wait_for(lambda: other.get("expiring") is None, "the expiry of a key", PATIENCE_S)

    def _use_etcd(self) -> None:
        writer, reader = self._cluster.nodes[0], self._cluster.nodes[-1]
        value = self._model["k/etcd"] = self._new_value(LARGE_BYTES)
        with closing(self._cluster.etcd_client(reader)) as etcd:
            events = etcd.stream("Watch/Watch").send(create_request={"key": b"k/etcd"})
            assert next(events).created
            self._call(writer, "KV/Put", key=b"k/etcd", value=value)
            response = next(each for each in events if each.events or each.canceled)
            assert [event.kv.value for event in response.events[:1]] == [value], response.cancel_reason

        exists = {"key": b"k/etcd", "target": "VERSION", "result": "GREATER", "version": 0}
        operation = {"request_put": {"key": b"k/etcd-txn", "value": b"1"}}
        assert self._call(writer, "KV/Txn", compare=[exists], success=[operation]).succeeded
        self._model["k/etcd-txn"] = b"1"

        lease = self._call(writer, "Lease/LeaseGrant", TTL=600).ID
        self._call(writer, "KV/Put", key=b"k/etcd-leased", value=b"x", lease=lease)
        self._call(reader, "KV/DeleteRange", key=b"k/etcd-leased")

    def _call(self, node: ClusterNode, method: str, **fields: Any) -> Any:
        """etcd's protocol has no idempotency keys, so the requests here are harmless to repeat."""

        def call() -> Any:
            with closing(self._cluster.etcd_client(node)) as etcd:
                return etcd(method, **fields)

        return _retry(call, method)


def _retry(request: Any, what: str) -> Any:
    """Repeat a request while a worker starts, fetches its issuer's keys, or waits for a leader."""
    results: list[Any] = []

    def succeeds() -> bool:
        try:
            results.append(request())
        except (OSError, Failed, RequestError) as error:
            results.append(error)
            return False
        return True

    try:
        wait_for(succeeds, what, PATIENCE_S)
    except AssertionError as timeout:
        raise timeout from results[-1]
    return results[-1]


def _value_of(row: dict[str, str]) -> bytes:
    return row["value"].encode() if "value" in row else b64decode(row["value_base64"])
