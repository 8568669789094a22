"""Pages as columns. The state machine's model compares them with rows, at every revision."""

from __future__ import annotations

import pytest

from raftkv_core.commands.row_encoding import encode_record
from raftkv_core.errors import StorageError
from raftkv_core.values import Record
from raftkv_server.fsm.storage.columnar_results import Columns

ATTRIBUTES = [None, {"type": "x" * 300}, {"type": "y"}, {"type": "x" * 300}]
ROWS = [(b"%d" % n, Record(n + 1, n + 2**40, 3, n << 60, b"value%d" % n, ATTRIBUTES[n])) for n in range(4)]
STORED = [(b"k" + key, encode_record(*record[:4], 7, record.value, record.attributes)) for key, record in ROWS]


def test_columnar_result_supports_iteration_index_and_slice():
    """By iteration, index and slice."""
    page = Columns.from_stored(STORED, False, 1_000)
    assert ([*page], page[-1], [*page[1:3]]) == (ROWS, ROWS[-1], ROWS[1:3])
    assert [*Columns.from_rows(ROWS)] == ROWS


@pytest.mark.parametrize(("keys_only", "bytes_max", "count"), [(False, 1, 1), (False, 14, 2), (True, 3, 3)])
def test_page_stops_at_the_row_that_reaches_its_size_limit(keys_only, bytes_max, count):
    """The next row stays unread, so the caller learns that there are more."""
    rows = iter(STORED)
    assert len(Columns.from_stored(rows, keys_only, bytes_max)) == count
    assert next(rows) == STORED[count]


@pytest.mark.parametrize("keys_only", [False, True])
@pytest.mark.parametrize("row", [b"\x63\x00" + bytes(36), b"\x01\x02" + bytes(36), b"\x01\x00" + bytes(9), b""])
def test_truncated_or_unknown_format_record_raises_storage_error(row, keys_only):
    """It must not shift the numbers of the rows after it."""
    with pytest.raises(StorageError, match=r"upgrade raftkv|is too short"):
        Columns.from_stored([STORED[0], (b"k0a", row), STORED[1]], keys_only, 1_000)
