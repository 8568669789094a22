"""Rows in the form in which etcd's clients get them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.range_options import key_value
from raftkv_transport_etcd.services.row_encoding import encode_rows

from raftkv_core.limits import LONG_KEY_BYTES_MAX
from raftkv_core.values import Record


@pytest.mark.parametrize("count", [0, 1, 100])
@pytest.mark.parametrize("keys_only", [False, True])
def test_encoded_rows_match_protobufs_encoding(count: int, keys_only: bool) -> None:
    """They have the bytes of a response that protobuf encodes as a whole."""
    rows = [(b"k%d" % n, Record(n + 1, n + 200, n + 3, n % 2 << 62, b"v" * (n % 3 * 200))) for n in range(count)]
    wanted = [key_value(key, record._replace(value=b"") if keys_only else record) for key, record in rows]
    assert encode_rows(rows, keys_only=keys_only) == pb.RangeResponse(kvs=wanted).SerializeToString()


@pytest.mark.parametrize("bits", [7, 12, 14, 21, 28, 35, 56, 63])
def test_varints_of_every_width_are_encoded(bits: int) -> None:
    """Each is tried on both sides of a power of two."""
    numbers = range(max(1, 2**bits - 60), min(2**bits + 2, 2**63))
    rows = [(b"k" * min(n, LONG_KEY_BYTES_MAX), Record(n, n, n, n, bytes(n % 40_000))) for n in numbers]
    assert encode_rows(rows) == pb.RangeResponse(kvs=[key_value(*row) for row in rows]).SerializeToString()


NUMBERS = st.integers(0, 3) | st.integers(0, 2**63 - 1) | st.integers(0, 62).map(lambda bits: 1 << bits)


@given(st.lists(st.tuples(st.binary(min_size=1), st.builds(Record, NUMBERS, NUMBERS, NUMBERS, NUMBERS, st.binary()))))
@pytest.mark.long
def test_rows_with_mixed_field_widths_match_protobufs_encoding(rows) -> None:
    """Rows are encoded together, whatever their widths, and whichever fields they lack."""
    assert encode_rows(rows) == pb.RangeResponse(kvs=[key_value(*row) for row in rows]).SerializeToString()
