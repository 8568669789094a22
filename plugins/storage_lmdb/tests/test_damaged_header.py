"""A data file whose header names a wrong last page."""

from __future__ import annotations

import os

import pytest
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

from raftkv_core.errors import StorageDamaged

LAST_PAGE_OFFSET = 136


@pytest.mark.parametrize("byte", [3, 5])
def test_header_with_a_page_number_beyond_the_file_end_is_reported_as_corruption(tmp_path, byte):
    """Whether or not the system can map that much. The file is not extended."""
    LmdbStorage(tmp_path, LmdbSettings()).close()
    (file,) = tmp_path.rglob("data.mdb")
    data = bytearray(file.read_bytes())
    for header in (0, os.sysconf("SC_PAGE_SIZE")):
        data[header + LAST_PAGE_OFFSET + byte] ^= 1
    file.write_bytes(data)
    with pytest.raises(StorageDamaged, match="far shorter"):
        LmdbStorage(tmp_path, LmdbSettings())
    assert file.stat().st_size == len(data)
