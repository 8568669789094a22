"""The store's limits on keys and values, by which an import refuses a file before it writes any part."""

from __future__ import annotations

from typing import Final

from raftkv_client.cli.formats.shared_types import BadFile, key_name

__all__ = ["LARGE_VALUE_BYTES_MAX", "LONG_KEY_BYTES_MAX", "check_key_size", "check_value_size"]

LONG_KEY_BYTES_MAX: Final = 4 << 10
LARGE_VALUE_BYTES_MAX: Final = 3 << 19


def check_key_size(key: bytes, line: int = 0) -> None:
    """Raise BadFile if the key is too long for the store."""
    if len(key) > LONG_KEY_BYTES_MAX:
        raise BadFile(f"the key {key_name(key)} has more than {LONG_KEY_BYTES_MAX} bytes; shorten it", line)


def check_value_size(key: bytes, value_bytes: int, line: int) -> None:
    """Raise BadFile if a value of this size is too large for the store."""
    if value_bytes > LARGE_VALUE_BYTES_MAX:
        raise BadFile(f"the value of {key_name(key)} has more than {LARGE_VALUE_BYTES_MAX:,} bytes; split it", line)
