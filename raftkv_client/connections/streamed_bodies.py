"""Streams request and response bodies of any length, without holding them in memory.

    transfer = Transfer(parts=iter(lambda: file.read1(65536), b""))
    answer = transfer.run(attempts(nodes, Call(transfer.request("/v1/import", {}), read, timeout=None), 30.0))

Until the first part is sent or received, this is a call like any other. After that it cannot be restarted, so every
failure is raised at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from raftkv_client.connections.blocking_pool import PART_BYTES, BlockingConnection, BlockingPool
from raftkv_client.connections.http_codec import Request, Response
from raftkv_client.connections.nodes import NO_RIVALS, Node, Rivals
from raftkv_client.connections.wrong_url_diagnosis import diagnose
from raftkv_client.errors import OutcomeUnknown, Unavailable, error_of

__all__ = ["Transfer"]

_END: Final = b"0\r\n\r\n"


class Streamed(Request):
    """A request whose body is sent in chunks."""

    def encode(self, common: str) -> bytes:
        lines = "".join([f"{name}: {text}\r\n" for name, text in self.headers.items()])
        head = f"{self.method} {self.target} HTTP/1.1\r\n{common}{lines}transfer-encoding: chunked\r\n\r\n"
        return head.encode("latin-1")


class Transfer(BlockingPool):
    """Runs one streaming request: uploads `parts` in chunks, or passes a successful response's chunks to `sink`."""

    def __init__(self, parts: Iterable[bytes] | None = None, sink: Callable[[bytes], object] | None = None) -> None:
        super().__init__()
        self._parts = parts
        self._sink = sink
        self.has_begun = False
        self.silence_s = 0.0
        """If not 0, this replaces the timeout for each part."""

    def request(self, target: str, headers: Mapping[str, str]) -> Request:
        """Build the HTTP request without sending it: a streamed POST for an upload, or a GET for a download."""
        return Request("GET", target, headers) if self._parts is None else Streamed("POST", target, headers)

    def exchange(self, node: Node, data: bytes, timeout: float, rivals: Rivals = NO_RIVALS) -> Response:
        """Run a streaming upload or download, and return the response.

        The caller retries after an OSError or an error response, but a stream cannot restart once its first chunk has
        been transferred (`has_begun`). From then on, failures are raised as RequestError, which is not retried.
        """
        try:
            response = super().exchange(node, data, timeout, rivals)
        except OSError as error:
            # The caller reports a wrong protocol or TLS set-up, which `diagnose` detects, without a retry.
            if not self.has_begun or diagnose(node, error):
                raise
            message = f"the connection to {node.url} broke ({error or type(error).__name__})"
            is_download = self._parts is None
            if is_download:
                raise Unavailable(message, code="no_answer", retryable=True) from error

            raise OutcomeUnknown(
                f"{message}; the data may have been written in part or in full",
                code="no_answer",
                outcome="unknown",
                retryable=True,
            ) from error

        if self.has_begun and response.status >= 300:
            raise error_of(response.status, bytes(response.body))
        return response

    def round_trip(
        self,
        connection: BlockingConnection,
        data: bytes,
        answer: Response,
        timeout: float,
        until: float,  # noqa: ARG002
        *,
        rivals: Rivals = NO_RIVALS,  # noqa: ARG002
    ) -> None:
        """Send all chunks and read the response. `timeout` applies to each chunk."""
        connection.limit(self.silence_s or timeout)
        connection.send(data)
        if self._parts is not None:
            self._send(connection, self._parts)

        is_over = False
        while not is_over:
            is_over = answer.feed(connection.sock.recv(PART_BYTES))
            if self._sink is not None and answer.status < 300 and answer.body:
                self.has_begun = True
                self._sink(bytes(answer.body))
                answer.body.clear()

    def _send(self, connection: BlockingConnection, parts: Iterable[bytes]) -> None:
        """Send the chunks, but stop as soon as a response arrives: a node that rejects a chunk may soon stop reading.

        With TLS this cannot be checked, as the socket also becomes readable for other records.
        """
        is_plain = not hasattr(connection.sock, "pending")
        for part in parts:
            self.has_begun = True
            if not connection.send(b"%x\r\n%b\r\n" % (len(part), part)) or (is_plain and connection.has_input()):
                return
        connection.send(_END)
