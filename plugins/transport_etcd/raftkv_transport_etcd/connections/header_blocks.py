"""Decodes the header blocks of one HTTP/2 connection.

Decoding a block costs more than the rest of a call. The server therefore asks for a dynamic table of size 0. A client
then sends the same bytes for the same headers, and the whole block is looked up in a dictionary. Only `grpc-timeout`
differs with each call, so it is cut out first. Nothing needs its value: a client cancels a call whose time is over.
"""

from __future__ import annotations

import re
from typing import Final

from hpack import Decoder, HPACKError, OversizedHeaderListError

from raftkv_transport_etcd.connections.frames import Code, ProtocolViolation
from raftkv_transport_etcd.connections.headers import HEAD_BYTES_MAX, Head, head_of

__all__ = ["HeaderBlocks"]

CACHED_MAX: Final = 64
CACHED_BYTES_MAX: Final = 1_024
"""Longer blocks are not cached."""

_TIMEOUT: Final = re.compile(
    rb"[\x00\x40](?:\x89\x9a\xca\xc8\xb2\x4d\x49\x4f\x6a\x7f|\x0cgrpc-timeout)([\x01-\x09\x81-\x89])"
)
"""Matches the start of an encoded `grpc-timeout` header: its name, plain or Huffman-coded, and the value length."""


class HeaderBlocks:
    """A caching HPACK decoder. Try `cache.get(block)` first, and fall back to `decode`."""

    __slots__ = ("_cache_around_timeout", "_decoder", "cache")

    def __init__(self) -> None:
        self._decoder = Decoder(HEAD_BYTES_MAX)
        self.cache: dict[bytes, Head] = {}
        self._cache_around_timeout: dict[tuple[bytes, bytes], Head] = {}
        """The cache for blocks with `grpc-timeout`, keyed by the bytes before and after its value."""

    def decode(self, block: bytes) -> Head | None:
        """Decode an HPACK block of request headers that is not in `self.cache`, and cache the result.

        Returns None if the method or the path is missing, as in trailers. Raises ProtocolViolation.
        """
        # The value of `grpc-timeout` differs in each call, so a block with that header never repeats. Such blocks
        # have a second cache, whose key is the bytes before and after the value.
        around_timeout = None
        timeout = _TIMEOUT.search(block)
        if timeout is not None:
            # The match ends with one byte (group 1) whose low 7 bits are the length of the value that follows it.
            around_timeout = block[: timeout.start(1)], block[timeout.end() + (timeout[1][0] & 127) :]
            head = self._cache_around_timeout.get(around_timeout)
            if head is not None:
                return head

        table_size_before = self._decoder.header_table_size
        headers = self._decode_hpack(block)
        table_size_after = self._decoder.header_table_size
        if table_size_after:
            # The client uses HPACK's dynamic table, so the same bytes may mean different headers next time.
            self._clear_cache()
        if not headers.get(b":method") or not headers.get(b":path"):
            return None

        head = head_of(headers[b":method"], headers[b":path"], headers.items())
        if not table_size_before and not table_size_after and len(block) <= CACHED_BYTES_MAX:
            if len(self.cache) + len(self._cache_around_timeout) >= CACHED_MAX:
                self._clear_cache()
            if around_timeout is not None and b"grpc-timeout" in headers:
                self._cache_around_timeout[around_timeout] = head
            else:
                self.cache[block] = head

        return head

    def _decode_hpack(self, block: bytes) -> dict[bytes, bytes]:
        try:
            return dict(self._decoder.decode(block, raw=True))
        except OversizedHeaderListError:
            raise ProtocolViolation(
                Code.ENHANCE_YOUR_CALM, f"headers have more than {HEAD_BYTES_MAX} bytes"
            ) from None
        except HPACKError:
            raise ProtocolViolation(Code.COMPRESSION_ERROR, "an HTTP/2 header block cannot be decoded") from None

    def _clear_cache(self) -> None:
        self.cache.clear()
        self._cache_around_timeout.clear()
