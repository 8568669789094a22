"""Rows in the form in which etcd's clients get them."""

from __future__ import annotations

import pytest
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.rows import encode_rows, key_value

from raftkv_core.values import Record


@pytest.mark.parametrize("count", [0, 1, 32, 33, 100])
@pytest.mark.parametrize("keys_only", [False, True])
def test_encoded_rows_are_one_message(count: int, keys_only: bool) -> None:
    """Rows that are encoded in parts have the bytes of a response that protobuf encodes as a whole."""
    rows = [(b"k%d" % n, Record(n + 1, n + 200, n + 3, n % 2 << 62, b"v" * (n % 3 * 200))) for n in range(count)]
    wanted = [key_value(key, record._replace(value=b"") if keys_only else record) for key, record in rows]
    assert encode_rows(rows, keys_only=keys_only) == pb.RangeResponse(kvs=wanted).SerializeToString()
