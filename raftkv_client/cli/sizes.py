"""Parses human-readable sizes, such as `100KiB`."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final

from raftkv_client.errors import InvalidRequest

__all__ = ["parse_size"]

_SIZE: Final = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,18})?) ?(?:([kmgt])(i?)b|b?)", re.IGNORECASE | re.ASCII)


def parse_size(text: str) -> int:
    """Return the bytes of `512`, `100KiB` or `1.5GB`. Raises InvalidRequest."""
    found = _SIZE.fullmatch(text)
    if found is None:
        raise InvalidRequest(f"a size is a number of bytes, or has a unit as in 100KiB, 1.5GiB or 20MB; got {text!r}")
    number, unit, is_binary = found.groups()
    power = "kmgt".index(unit.lower()) + 1 if unit else 0
    return int(Decimal(number) * (1_024 if is_binary else 1_000) ** power)
