"""Reads a watch as a stream of server-sent events."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class Stream:
    """A server-sent event stream, read the way a browser reads one."""

    def __init__(self, connection: Any, path: str, headers: str = "") -> None:
        self._connection = connection
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n".encode())
        self._file = connection.makefile("rb")
        self.head = b""
        while not self.head.endswith(b"\r\n\r\n"):
            self.head += self._file.read(1)
        self.last_event_id = ""
        self._buffer = b""

    def _line(self) -> bytes:
        while b"\n" not in self._buffer:
            size = int(self._file.readline(), 16)
            if size == 0:
                raise EOFError
            self._buffer += self._file.read(size)
            self._file.read(2)
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line

    def block(self) -> dict[str, str]:
        """The fields up to the next blank line."""
        fields = {}
        while line := self._line():
            name, _, value = line.decode().partition(": ")
            fields[name] = value
        self.last_event_id = fields.get("id", self.last_event_id)
        return fields

    def drain(self) -> None:
        """Read until it raises."""
        while True:
            self.block()

    def event(self) -> tuple[str, dict[str, Any]]:
        """The next event that has data."""
        while "data" not in (fields := self.block()):
            pass
        return fields["event"], json.loads(fields["data"])


@contextmanager
def watching(served: Any, path: str, headers: str = "") -> Iterator[Stream]:
    with served.connect() as connection:
        yield Stream(connection, path, headers)
