"""Decodes the header blocks of one HTTP/2 connection.

Decoding a block costs more than the rest of a call. The server therefore asks for a dynamic table of size 0. A client
then sends the same bytes for the same headers, and the whole block is looked up in a dictionary. Only `grpc-timeout`
differs with each call, so it is cut out first. Nothing needs its value: a client cancels a call whose time is over.
"""

from __future__ import annotations

import re
from typing import Final

from hpack import Decoder, HPACKError, OversizedHeaderListError

from raftkv_transport_etcd.connections.frames import Code, Violation
from raftkv_transport_etcd.connections.heads import HEAD_BYTES_MAX, Head, head_of

__all__ = ["HeaderBlocks"]

KNOWN_MAX: Final = 64
KNOWN_BYTES_MAX: Final = 1_024
"""Longer blocks are not remembered."""

_TIMEOUT: Final = re.compile(
    rb"[\x00\x40](?:\x89\x9a\xca\xc8\xb2\x4d\x49\x4f\x6a\x7f|\x0cgrpc-timeout)([\x01-\x09\x81-\x89])"
)
"""The start of the header: its name with or without Huffman coding, and the length of its value."""


class HeaderBlocks:
    """`known.get(block)` is the quickest way, and `decode` the complete one."""

    __slots__ = ("_decoder", "_known_timed", "known")

    def __init__(self) -> None:
        self._decoder = Decoder(HEAD_BYTES_MAX)
        self.known: dict[bytes, Head] = {}
        self._known_timed: dict[tuple[bytes, bytes], Head] = {}
        """By the bytes before and after the timeout's value."""

    def decode(self, block: bytes) -> Head | None:
        """Return the head of a request; None for a block without method or path, such as trailers. Raises
        Violation."""
        around = None
        if (timeout := _TIMEOUT.search(block)) is not None:
            around = block[: timeout.start(1)], block[timeout.end() + (timeout[1][0] & 127) :]
            if (head := self._known_timed.get(around)) is not None:
                return head
        had_table = self._decoder.header_table_size
        headers = self._headers(block)
        if self._decoder.header_table_size:  # known blocks may mean something else now
            self._forget()
        if not headers.get(b":method") or not headers.get(b":path"):
            return None
        head = head_of(headers[b":method"], headers[b":path"], headers.items())
        if not had_table and not self._decoder.header_table_size and len(block) <= KNOWN_BYTES_MAX:
            if len(self.known) + len(self._known_timed) >= KNOWN_MAX:
                self._forget()
            if around is not None and b"grpc-timeout" in headers:
                self._known_timed[around] = head
            else:
                self.known[block] = head
        return head

    def _headers(self, block: bytes) -> dict[bytes, bytes]:
        try:
            return dict(self._decoder.decode(block, raw=True))
        except OversizedHeaderListError:
            raise Violation(Code.ENHANCE_YOUR_CALM, f"headers have more than {HEAD_BYTES_MAX} bytes") from None
        except HPACKError:
            raise Violation(Code.COMPRESSION_ERROR, "a header block cannot be decoded") from None

    def _forget(self) -> None:
        self.known.clear()
        self._known_timed.clear()
