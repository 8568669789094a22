"""Parses human-readable sizes, such as `100KiB`."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final

from raftkv_client.errors import InvalidRequest

__all__ = ["parse_size"]

_SIZE: Final = re.compile(
    r"(?P<number>\d{1,20}(?P<fraction>\.\d{1,20})?)\s*((?P<unit>[KMGTP]i?)?B)?",
    re.IGNORECASE | re.ASCII,
)
"""The configuration accepts the same sizes, in `raftkv_core/_util/schema.py`."""
_POWER: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}


def parse_size(text: str) -> int:
    """Return the bytes of `512`, `100KiB` or `1.5GB`. Raises InvalidRequest."""
    match = _SIZE.fullmatch(text.strip())
    if match is None or (match["fraction"] and not match["unit"]):
        raise InvalidRequest(f"a size is a number of bytes, or has a unit as in 100KiB, 1.5GiB or 20MB; got {text!r}")
    unit: str = (match["unit"] or "").lower()
    step = 1024 if unit.endswith("i") else 1000
    return int(Decimal(match["number"]) * step ** _POWER[unit[:1]])
