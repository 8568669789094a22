"""Ignores offers to upgrade an HTTP/1.1 connection, which Java's client makes with every request.

At such an offer, llhttp stops parsing HTTP and skips the body. So the request's head is fed to a new parser with the
upgrade offer removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["head_without_upgrade"]

_HOP_BY_HOP: Final = frozenset({b"connection", b"upgrade", b"http2-settings"})


def head_without_upgrade(method: bytes, target: bytes, version: str, fields: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Re-encode a request line and headers without the Upgrade headers. The names of `fields` are in lower case."""
    lines = [b"%b %b HTTP/%b\r\n" % (method, target, version.encode())]
    lines += [b"%b: %b\r\n" % field for field in fields if field[0] not in _HOP_BY_HOP]
    options = b",".join(value.lower() for name, value in fields if name == b"connection").split(b",")
    if b"close" in [option.strip() for option in options]:
        lines.append(b"connection: close\r\n")
    return b"".join(lines) + b"\r\n"
