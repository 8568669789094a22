"""The transport under the contract of transports: gRPC and JSON, on a loop here and in its own workers."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import ClassVar

import pytest
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.plugin import ETCD

from plugins.transport_etcd.tests.clients import Failed, Grpc, Json
from plugins.transport_etcd.tests.hosting import ROUTES
from raftkv_core import errors
from raftkv_testing.transport import Client, Event, Got, TransportContract

BY_STATUS = {3: errors.InvalidRequest, 11: errors.Compacted, 14: errors.Unavailable, 16: errors.InvalidRequest}
BY_CODE = {each.code: each for each in (errors.NotApplied, errors.Overloaded, errors.NoSpace)}


@contextmanager
def in_our_words():
    try:
        yield
    except Failed as failed:
        kind = BY_CODE.get(failed.code) or BY_STATUS.get(failed.said[0], errors.Refused)
        raise (errors.OutcomeUnknown if failed.outcome == "unknown" else kind)(str(failed)) from failed


class EtcdClient(Client):
    def __init__(self, client):
        self._client = client

    def _call(self, method, **fields):
        with in_our_words():
            return self._client(method, **fields)

    def put(self, key, value):
        return self._call("KV/Put", key=key, value=value).header.revision

    def get(self, key, *, revision=None):
        found = self._call("KV/Range", key=key, revision=revision)
        return Got(found.kvs[0].value if found.kvs else None, found.header.revision)

    def delete(self, key):
        return self._call("KV/DeleteRange", key=key).header.revision

    def create(self, key, value):
        absent = pb.Compare(key=key, target=pb.Compare.CREATE, create_revision=0)
        done = self._call("KV/Txn", compare=[absent], success=[{"request_put": {"key": key, "value": value}}])
        if not done.succeeded:
            raise errors.Refused("the key exists")
        return done.header.revision

    def range(self, start, end, limit):
        found = self._call("KV/Range", key=start or b"\0", range_end=end or b"\0", limit=limit)
        return [(each.key, each.value) for each in found.kvs]

    def watch(self, after):
        everything = {"key": b"\0", "range_end": b"\0", "start_revision": after + 1}
        with in_our_words():
            for response in self._client.responses("Watch/Watch", create_request=everything):
                if response.canceled:
                    raise errors.Compacted(f"up to {response.compact_revision}")
                for event in response.events:
                    yield Event(event.kv.mod_revision, event.kv.key, None if event.type else event.kv.value)

    def close(self):
        self._client.close()


class TestGrpc(TransportContract):
    plugin = replace(ETCD, command=None, load="plugins.transport_etcd.tests.hosting:Hosted")
    settings: ClassVar = {"bind": "127.0.0.1:{port}", "workers": 2, "graceful_timeout_s": 3.0}
    claims = frozenset({"delete", "compare", "range", "watch", "revisions", "credentials"})
    drops_abandoned = True
    long_tests = ("test_no_value_of_any_length_is_held",)

    def connect(self, address, *, credential):
        return EtcdClient(Grpc(address, token="secret" * credential))

    def connect_with_token(self, address, token):
        return EtcdClient(Grpc(address, token=token))

    @pytest.fixture(autouse=True)
    def _not_empty(self, shared):
        """A read of an empty store proposes its first revision, which would disturb the counts of commands."""
        if not shared.store.revision:
            shared.put(b"first", b"")


class TestJson(TestGrpc):
    def connect(self, address, *, credential):
        return EtcdClient(Json(address, ROUTES, token="secret" * credential))

    def connect_with_token(self, address, token):
        return EtcdClient(Json(address, ROUTES, token=token))


@pytest.mark.long
class TestWorkers(TestGrpc):
    plugin = ETCD
