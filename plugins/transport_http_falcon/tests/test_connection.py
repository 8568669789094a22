"""Bytes from clients that are broken, slow, greedy or hostile: each gets a clear answer, and the server goes on."""

from __future__ import annotations

import http.client
import itertools
import json
import logging
import socket
import ssl
import struct
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from raftkv_transport_http_falcon.connections import connection as connection_module
from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.connections.reader import Phase, Reader

from plugins.transport_http_falcon.tests.bad_requests import HOST, MALFORMED, NOT_SERVED
from plugins.transport_http_falcon.tests.conftest import CERTIFICATE, read_all
from raftkv_server.frontend import accepting
from raftkv_testing.deployment import wait_for


def answers(received: bytes) -> list[tuple[int, dict[str, str], bytes]]:
    """Every response in a byte stream, by Content-Length."""
    result = []
    while received:
        head, separator, received = received.partition(b"\r\n\r\n")
        assert separator, f"not a response: {head!r}"
        status_line, *lines = head.decode().split("\r\n")
        headers = {name.lower(): text for name, _, text in (line.partition(": ") for line in lines)}
        length = int(headers.get("content-length", "0"))
        result.append((int(status_line.split()[1]), headers, received[:length]))
        received = received[length:]
    return result


def assert_refused(received: bytes, status: int, code: str) -> None:
    """Check that the last answer is this problem, and closes the connection."""
    number, headers, body = answers(received)[-1]
    problem = json.loads(body)
    assert (number, problem["status"], problem["code"]) == (status, status, code)
    assert headers["connection"] == "close"
    assert headers["content-type"] == "application/problem+json"
    assert headers["x-content-type-options"] == "nosniff"


def assert_goes_on(served: Any) -> None:
    assert served.get("/livez").status == 200


@pytest.mark.parametrize("request_bytes", MALFORMED)
def test_malformed_requests_are_400(served: Any, request_bytes: bytes) -> None:
    """Ambiguous requests are refused, not interpreted."""
    received = served.raw(request_bytes)
    statuses = [status for status, _, _ in answers(received)]
    assert statuses[-1] == 400
    assert_refused(received, 400, "malformed_request")
    assert served.store.commands == [] or b"xx" in request_bytes
    assert_goes_on(served)


@pytest.mark.parametrize(("request_bytes", "status", "code"), NOT_SERVED)
def test_unsupported_requests_get_a_specific_status_and_code(
    served: Any, request_bytes: bytes, status: int, code: str
) -> None:
    """Valid but unsupported requests have their own status and code."""
    assert_refused(served.raw(request_bytes), status, code)
    assert served.store.commands == []
    assert_goes_on(served)


def test_unencoded_utf_8_in_a_url_is_treated_like_its_percent_encoded_form(served: Any) -> None:
    """curl sends a query unencoded, which means the same as percent-encoded."""
    served.request("PUT", "/v1/kv/gr%C3%BCn", b"1")
    request = "GET /v1/kv?prefix=grü HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()
    with served.connect() as connection:
        for _ in range(2):
            connection.sendall(request)
            assert '"key":"grün"'.encode() in connection.recv(65_536)
    assert answers(served.raw("GET /v1/kv/grün HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()))[0][2] == b"1"


def test_url_with_unencoded_utf_8_is_parsed_when_split_across_socket_reads(served: Any) -> None:
    """The request line can be split anywhere, and other requests may come before it."""
    served.request("PUT", "/v1/kv/gr%C3%BCn", b"1")
    request = "GET /v1/kv?prefix=grü HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()
    before = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: %d\r\n\r\n" % len(request) + request
    assert [status for status, _, _ in answers(served.raw(before + request))] == [204, 200]
    taken: list[bytes] = []
    receiver = SimpleNamespace(take=lambda scope, *_, **__: taken.append(scope["query_string"]))
    reader = Reader(receiver, served.state, served.loop, {})
    for first in range(request.index(b"/") + 1, len(request)):
        for cut in (first, first + 1):
            for part in (request[:first], request[first:cut], request[cut:]):
                reader.feed(part)
    assert set(taken) == {b"prefix=gr%C3%BC"}


OFFER = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"


@pytest.mark.parametrize(("query", "offer"), [(b"", OFFER), ("?x=ü".encode(), b""), ("?x=ü".encode(), OFFER)])
@pytest.mark.parametrize(
    ("header", "status", "code"),
    [
        (b"Content-Length: 5000000\r\n", 413, "value_too_large"),
        (b"Expect: x\r\n", 417, "expectation_failed"),
        (HOST, 400, "bad_host"),
    ],
)
def test_upgrade_header_or_utf_8_query_does_not_change_the_error_status(
    served: Any, query: bytes, offer: bytes, header: bytes, status: int, code: str
) -> None:
    """The status is the same if an upgrade offer or UTF-8 in the query makes the server parse the request twice."""
    assert_refused(served.raw(b"PUT /v1/kv/a%b HTTP/1.1\r\n%b\r\n" % (query, HOST + header + offer)), status, code)


def test_many_pipelined_upgrade_requests_cause_no_recursion_error(served: Any) -> None:
    """The server parses each request twice, without recursion."""
    taken: list[Any] = []
    reader = Reader(SimpleNamespace(take=lambda scope, *_, **__: taken.append(scope)), served.state, served.loop, {})
    reader.feed((b"GET /livez HTTP/1.1\r\n" + HOST + OFFER + b"\r\n") * 1_000)
    assert len(taken) == 1_000


def test_whitespace_after_header_values_is_ignored(served: Any) -> None:
    """They are not part of the value."""
    put = b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost \r\nExpect: 100-continue \r\nTransfer-Encoding: chunked \r\n\r\n"
    assert [status for status, _, _ in answers(served.raw(put + b"1\r\nx\r\n0\r\n\r\n"))] == [100, 204]


class TestStopping:
    """A request that is arriving when the node stops gets an answer."""

    PUT = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\n12345"

    def stop_during(self, served: Any, connection: socket.socket, begun: bytes, phase: Phase) -> None:
        connection.sendall(begun)
        everyone = served.state.connections
        wait_for(lambda: served.call(lambda: [each._reader.phase for each in everyone]) == [phase], "the request")
        served.call(lambda: [each.shutdown() for each in list(everyone)])

    def test_shutdown_completes_an_upload_in_progress(self, served: Any) -> None:
        """It is stored and answered, and the request after it is not."""
        with served.connect() as connection:
            self.stop_during(served, connection, self.PUT, Phase.BODY)
            connection.sendall(b"67890" + self.PUT + b"other")
            [(status, headers, _body)] = answers(read_all(connection))
        assert (status, headers["connection"]) == (204, "close")
        assert served.store.record(b"a").value == b"1234567890"

    @pytest.mark.parametrize(("begun", "phase"), [(PUT, Phase.BODY), (PUT[:30], Phase.HEAD)])
    def test_shutdown_refuses_a_stalled_request_as_not_applied(
        self, serve: Callable[..., Any], begun: bytes, phase: Phase
    ) -> None:
        """The client learns that nothing was applied, before the process is killed."""
        served = serve(graceful_timeout_s=0.2, keepalive_s=0.1, body_timeout_s=3_600.0)
        with served.connect() as connection:
            self.stop_during(served, connection, begun, phase)
            [(status, _headers, body)] = answers(read_all(connection))
        assert (status, json.loads(body)["outcome"]) == (503, "not_applied")


def test_absolute_form_target_is_accepted(served: Any) -> None:
    """The absolute form, which proxies send, is the same request."""
    received = served.raw(b"GET http://anything/livez HTTP/1.1\r\n" + HOST + b"\r\n")
    assert answers(received)[0][0] == 200


class TestHeaders:
    """Request line and headers are bounded in size, number and time."""

    def test_trailing_whitespace_in_protocol_headers_is_ignored(self, served: Any) -> None:
        """Trailing blanks are not part of the value of Host, Origin, Expect or Transfer-Encoding."""
        fields = b"Host: localhost \r\nOrigin: http://localhost \r\nExpect: 100-continue \r\n"
        head = b"PUT /v1/kv/a HTTP/1.1\r\n" + fields
        chunked = served.raw(head + b"Transfer-Encoding: chunked \r\n\r\n1\r\nx\r\n0\r\n\r\n")
        assert [status for status, _, _ in answers(chunked)] == [100, 204]
        assert served.get("/v1/kv/a").body == b"x"

    def test_refused_head_request_gets_no_body(self, served: Any) -> None:
        """Like all answers to a HEAD, a refusal has no body."""
        refused = served.raw(b"HEAD /v1/kv/a HTTP/1.1\r\n\r\n")
        assert refused.startswith(b"HTTP/1.1 400")
        assert refused.endswith(b"\r\n\r\n")

    def test_oversized_headers_get_431(self, served: Any) -> None:
        """One huge header, a huge target or many small headers are refused with 431, and the connection closes."""
        for head in (
            b"GET /livez HTTP/1.1\r\n" + HOST + b"X: " + b"x" * 66_000 + b"\r\n\r\n",
            b"GET /" + b"x" * 66_000 + b" HTTP/1.1\r\n" + HOST + b"\r\n",
            b"GET /livez HTTP/1.1\r\n" + HOST + (b"X: " + b"x" * 2_000 + b"\r\n") * 40 + b"\r\n",
        ):
            assert_refused(served.raw(head), 431, "header_too_large")
        assert_goes_on(served)

    def test_headers_just_below_the_size_limit_are_accepted(self, served: Any) -> None:
        """A request just below the limit is served, whatever else arrives with it."""
        head = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"X: " + b"x" * 64_000 + b"\r\nContent-Length: 200000\r\n\r\n"
        assert answers(served.raw(head + b"v" * 200_000))[0][0] == 204

    def test_more_than_100_headers_get_431(self, served: Any) -> None:
        """100 headers are accepted, 101 are refused with 431."""
        head = b"GET /livez HTTP/1.1\r\n" + HOST
        assert answers(served.raw(head + b"A: b\r\n" * 99 + b"\r\n"))[0][0] == 200
        assert_refused(served.raw(head + b"A: b\r\n" * 100 + b"\r\n"), 431, "header_too_large")

    def test_header_bytes_max_sets_the_limit(self, serve: Callable[..., Any]) -> None:
        """A head of exactly that size is served, and a larger one is refused far below the default."""
        served = serve(header_bytes_max=4_096)
        head = b"GET /livez HTTP/1.1\r\n" + HOST + b"X: "
        assert answers(served.raw(head.ljust(4_092, b"x") + b"\r\n\r\n"))[0][0] == 200
        assert_refused(served.raw(head + b"x" * 4_096 + b"\r\n\r\n"), 431, "header_too_large")

    def test_headers_max_sets_the_limit(self, serve: Callable[..., Any]) -> None:
        """That many headers are accepted, and one more is refused with 431."""
        served = serve(headers_max=16)
        head = b"GET /livez HTTP/1.1\r\n" + HOST
        assert answers(served.raw(head + b"A: b\r\n" * 15 + b"\r\n"))[0][0] == 200
        assert_refused(served.raw(head + b"A: b\r\n" * 16 + b"\r\n"), 431, "header_too_large")

    def test_endless_header_is_refused_early(self, served: Any) -> None:
        """An endless header is refused long before it fills the memory."""
        with served.connect() as connection:
            connection.sendall(b"GET /livez HTTP/1.1\r\n" + HOST + b"X: ")
            received = flood(connection, b"x" * 65_536)
        assert_refused(received, 431, "header_too_large")
        assert_goes_on(served)

    def test_slow_headers_get_408(self, serve: Callable[..., Any]) -> None:
        """Headers that do not end in time are refused with 408, however steadily they arrive."""
        served = serve(header_timeout_s=2.0)
        with served.connect() as connection:
            connection.sendall(b"GET /livez HTTP/1.1\r\n")
            received = trickle(connection, b"X: y\r\n")
        assert_refused(received, 408, "header_timeout")
        assert_goes_on(served)

    def test_silent_connection_is_closed(self, serve: Callable[..., Any]) -> None:
        """A silent connection is closed, and so is one that only sends line ends."""
        served = serve(header_timeout_s=0.3)
        with served.connect() as connection:
            assert connection.recv(1) == b""
        with served.connect() as connection:
            assert trickle(connection, b"\r\n") == b""

    def test_idle_connections_are_closed(self, serve: Callable[..., Any]) -> None:
        """A connection closes after `keepalive_s` without a request."""
        served = serve(keepalive_s=0.3)
        with served.connect() as connection:
            began = time.monotonic()
            connection.sendall(b"GET /livez HTTP/1.1\r\n" + HOST + b"\r\n")
            received = b""
            while part := connection.recv(65_536):
                received += part
            assert answers(received)[0][0] == 200
            assert time.monotonic() - began > 0.2


def flood(connection: socket.socket, data: bytes) -> bytes:
    """Send without end. Returns the data received once the other side stops reading."""
    connection.settimeout(20)
    try:
        for _ in range(10_000):
            connection.sendall(data)
            connection.setblocking(False)
            try:
                first = connection.recv(65_536)
            except BlockingIOError:
                connection.settimeout(20)
                continue
            connection.settimeout(20)
            received = first
            while part := connection.recv(65_536):
                received += part
            return received
    except (BrokenPipeError, ConnectionResetError):
        return b""
    raise AssertionError("it took everything")


def trickle(connection: socket.socket, data: bytes) -> bytes:
    """Send a little again and again. Returns the data received until the other side closes."""
    received = b""
    connection.settimeout(0.05)
    until = time.monotonic() + 20
    while time.monotonic() < until:
        try:
            part = connection.recv(65_536)
        except TimeoutError:
            pass
        except ConnectionResetError:
            return received
        else:
            if not part:
                return received
            received += part
            continue
        try:
            connection.sendall(data)
        except (BrokenPipeError, ConnectionResetError):
            return received
    raise AssertionError("it went on")


class TestBodies:
    """Bodies are bounded one by one and together, in size, overhead and time."""

    def test_chunked_body_is_reassembled(self, served: Any) -> None:
        """Chunks with extensions and trailers form one value."""
        request = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n"
        body = b"3;ext=1\r\nabc\r\n2\r\nde\r\n0\r\nX-Trailer: y\r\n\r\n"
        assert answers(served.raw(request, body))[0][0] == 204
        assert served.get("/v1/kv/a").body == b"abcde"

    def test_chunked_body_is_subject_to_the_size_limit(self, served: Any) -> None:
        """A body without a length is cut off at the limit."""
        with served.connect() as connection:
            connection.sendall(b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n")
            received = flood(connection, b"10000\r\n" + b"x" * 65_536 + b"\r\n")
        assert_refused(received, 413, "value_too_large")
        assert served.store.commands == []
        assert_goes_on(served)

    def test_endless_chunk_extensions_and_trailers_are_refused(self, serve: Callable[..., Any]) -> None:
        """Endless chunk extensions and trailers are cut off, too."""
        served = serve(body_bytes_max=2 << 20)
        for endless in (b"1;" + b"x" * 65_534, b"X: " + b"y" * 65_000 + b"\r\n"):
            with served.connect() as connection:
                connection.sendall(b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n")
                connection.sendall(b"0\r\n" if endless.startswith(b"X") else b"")
                received = flood(connection, endless)
            if received:  # a reset may overtake the answer
                assert answers(received)[-1][0] in (400, 413)
        assert_goes_on(served)

    def test_slow_body_gets_408_and_is_not_stored(self, serve: Callable[..., Any]) -> None:
        """A body that does not end in time is refused with 408, and nothing of it is stored."""
        served = serve(body_timeout_s=0.3)
        for head in (b"Content-Length: 1000\r\n\r\n", b"Transfer-Encoding: chunked\r\n\r\n"):
            with served.connect() as connection:
                connection.sendall(b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + head)
                received = trickle(connection, b"1\r\nx\r\n" if head.startswith(b"T") else b"x")
            assert_refused(received, 408, "body_timeout")
        assert served.store.commands == []
        assert_goes_on(served)

    def test_truncated_body_is_not_stored(self, served: Any) -> None:
        """If a client disconnects in the middle of a value, nothing is written."""
        for head in (b"Content-Length: 10\r\n\r\n12345", b"Transfer-Encoding: chunked\r\n\r\n5\r\n12345\r\n"):
            assert served.raw(b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + head) == b""
        assert served.store.commands == []

    def test_total_memory_of_unfinished_bodies_is_bounded(self, serve: Callable[..., Any]) -> None:
        """Many unfinished bodies cannot fill the memory. When they are gone, there is room again."""
        served = serve(body_bytes_max=2 << 20, bodies_bytes_max=4 << 20)
        head = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 2097152\r\n\r\n"
        held = [served.connect() for _ in range(2)]
        try:
            for connection in held:
                connection.sendall(head)
            wait_for(lambda: served.state.bodies_bytes == 4 << 20, "both reservations")
            assert_refused(served.raw(head), 503, "overloaded")
        finally:
            for connection in held:
                connection.close()
        wait_for(lambda: served.state.bodies_bytes == 0, "the room")
        assert served.request("PUT", "/v1/kv/a", b"x" * 1_000_000).status == 204
        wait_for(lambda: served.state.bodies_bytes == 0, "the room of a whole one")

    def test_unauthenticated_requests_use_no_body_memory(self, serve: Callable[..., Any], tmp_path: Path) -> None:
        """Requests without a token are refused before their body, and bodies of health checks are not read, so
        neither uses the common limit."""
        (tmp_path / "tokens").write_text("good")
        served = serve(token_file=str(tmp_path / "tokens"), body_bytes_max=2 << 20, bodies_bytes_max=4 << 20)
        length = HOST + b"Content-Length: 2097152\r\n\r\n"
        heads = [b"PUT /v1/kv/a HTTP/1.1\r\n" + length, b"PUT /v1/kv/a HTTP/1.1\r\nExpect: 100-continue\r\n" + length]
        heads += [b"GET /livez HTTP/1.1\r\n" + length]
        with ExitStack() as held:
            for head, status in zip(heads * 3, (401, 401, 200) * 3, strict=True):
                connection = held.enter_context(served.connect())
                connection.sendall(head)
                assert connection.recv(65_536).startswith(b"HTTP/1.1 %d" % status)
            assert served.call(lambda: served.state.bodies_bytes) == 0
            good = {"Authorization": "Bearer good"}
            assert served.request("PUT", "/v1/kv/a", b"x" * 1_000_000, good).status == 204

    def test_expect_100_continue_is_honoured_unless_the_body_is_too_large(self, served: Any) -> None:
        """The client is told to continue, or refused before it sends the body."""
        with served.connect() as connection:
            connection.sendall(
                b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\n"
            )
            assert connection.recv(65_536) == b"HTTP/1.1 100 Continue\r\n\r\n"
            connection.sendall(b"x")
            assert connection.recv(65_536).startswith(b"HTTP/1.1 204")
        too_much = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Expect: 100-continue\r\nContent-Length: 9999999\r\n\r\n"
        assert_refused(served.raw(too_much), 413, "value_too_large")

    def test_refusal_arrives_while_the_client_is_still_sending(self, served: Any) -> None:
        """No reset destroys the refusal while the client still sends."""
        with served.connect() as connection:
            connection.sendall(b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 6000000\r\n\r\n")
            connection.sendall(b"x" * 6_000_000)
            received = b""
            while part := connection.recv(65_536):
                received += part
        assert_refused(received, 413, "value_too_large")


class TestConnections:
    """Keep-alive, pipelining, half-closed connections, upgrades, and how many there may be."""

    def test_connection_is_reused_unless_the_request_closes_it(self, served: Any) -> None:
        """A connection serves many requests; HTTP/1.0 and `Connection: close` end it."""
        with served.connect() as connection:
            for _ in range(3):
                connection.sendall(b"GET /livez HTTP/1.1\r\n" + HOST + b"\r\n")
                assert connection.recv(65_536).startswith(b"HTTP/1.1 200")
            connection.sendall(b"GET /livez HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n")
            received = b""
            while part := connection.recv(65_536):
                received += part
        assert answers(received)[0][1]["connection"] == "close"
        with served.connect() as connection:
            connection.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
            received = b""
            while part := connection.recv(65_536):
                received += part
        assert answers(received)[0][0] == 200

    def test_pipelined_requests_are_answered_in_order(self, served: Any) -> None:
        """200 requests in one write are answered in order, and their writes are applied one after the other."""
        requests = b"".join(
            b"PUT /v1/kv/a HTTP/1.1\r\n"
            + HOST
            + b"Content-Length: 3\r\n\r\n%03d" % number
            + b"GET /v1/kv/a HTTP/1.1\r\n"
            + HOST
            + b"\r\n"
            for number in range(100)
        )
        with served.connect() as connection:
            connection.sendall(requests)
            received = b""
            while received.count(b"HTTP/1.1 ") < 200 or not received.endswith(b"099"):
                received += connection.recv(65_536)
        assert [body for status, _, body in answers(received) if status == 200] == [b"%03d" % n for n in range(100)]

    def test_malformed_pipelined_request_is_refused_after_the_valid_ones(self, served: Any) -> None:
        """The valid requests are answered first, then the bad one, and the connection closes."""
        good = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\nx"
        received = served.raw(good + good + b"NONSENSE\r\n\r\n" + good)
        assert [status for status, _, _ in answers(received)] == [204, 204, 400]
        assert len(served.store.commands) == 2

    def test_data_after_connection_close_is_ignored(self, served: Any) -> None:
        """Data after `Connection: close` is neither answered nor carried out."""
        last = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Connection: close\r\nContent-Length: 1\r\n\r\nx"
        received = served.raw(last + b"PUT /v1/kv/b HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\nx")
        assert [status for status, _, _ in answers(received)] == [204]
        assert len(served.store.commands) == 1

    def test_requests_pipelined_after_an_http_1_0_request_are_not_executed(self, served: Any) -> None:
        """This includes HTTP/1.0 requests, after which the connection always closes."""
        put = b"PUT /v1/kv/%b HTTP/1.0\r\nHost: 127.0.0.1\r\nConnection: keep-alive\r\nContent-Length: 1\r\n\r\nx"
        get = b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
        assert [status for status, _, _ in answers(served.raw(get + put % b"a"))] == [200]
        assert [status for status, _, _ in answers(served.raw(put % b"a" + put % b"b"))] == [204]
        assert len(served.store.commands) == 1

    @pytest.mark.long
    def test_slow_reader_gets_the_whole_response(self, served: Any) -> None:
        """This holds even if the connection closes after the answer."""
        served.request("PUT", "/v1/kv/a", b"v" * 300_000)
        with served.connect() as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.sendall(b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n")
            time.sleep(0.3)
            received = b""
            while part := connection.recv(65_536):
                received += part
        assert len(answers(received)[0][2]) == 300_000

    @pytest.mark.parametrize("end", [b"", b"Connection: close\r\n"])
    @pytest.mark.long
    def test_slow_tls_reader_does_not_count_as_idle(self, serve: Callable[..., Any], end: bytes) -> None:
        """The connection does not count as idle while the client reads."""
        served = serve(tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE, keepalive_s=0.05, page_bytes_max=16 << 20)
        served.call(lambda: served.store.set_up(**{f"k{number:02d}": b"v" * (1 << 20) for number in range(16)}))
        context = ssl.create_default_context(cafile=CERTIFICATE)
        with served.connect() as plain, context.wrap_socket(plain, server_hostname="localhost") as connection:
            connection.sendall(b"GET /v1/kv HTTP/1.1\r\n" + HOST + end + b"\r\n")

            def waits() -> list[bool]:
                return [each.output.is_full for each in served.state.connections]

            wait_for(lambda: served.call(waits) == [True], "an answer that waits")
            response = http.client.HTTPResponse(connection)
            response.begin()
            assert len(json.loads(response.read())["rows"]) == 16

    @pytest.mark.parametrize("tls", [{}, {"tls_cert_file": CERTIFICATE, "tls_key_file": CERTIFICATE}])
    def test_slow_but_steady_reader_is_not_disconnected(
        self, serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tls: dict[str, str]
    ) -> None:
        """A client gets the whole answer although it reads far less per timeout than the kernel's buffer holds."""
        monkeypatch.setattr(ConnectionManager, "_sweep", lambda *_: None)  # the test decides when a timeout is over

        hours = itertools.count(time.monotonic(), 3_600)

        def end_timeouts() -> None:
            for each in list(served.state.connections):
                each.expire(next(hours))

        served = serve(**tls, page_bytes_max=16 << 20)
        served.call(lambda: served.store.set_up(**{f"k{number}": b"v" * (1 << 20) for number in range(6)}))
        connection = served.connect()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        if tls:
            context = ssl.create_default_context(cafile=CERTIFICATE)
            connection = context.wrap_socket(connection, server_hostname="localhost")
        with connection:
            connection.sendall(b"GET /v1/kv HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n")
            response = http.client.HTTPResponse(connection)
            response.begin()
            body = b""
            while part := response.read(256 << 10):
                body += part
                served.call(end_timeouts)
        assert len(json.loads(body)["rows"]) == 6

    def test_client_that_pipelines_requests_without_reading_responses_is_disconnected(
        self, serve: Callable[..., Any]
    ) -> None:
        """A client that sends requests but never reads is disconnected, and uses little memory until then."""
        served = serve(write_timeout_s=0.3)
        served.request("PUT", "/v1/kv/a", b"v" * 1_000_000)
        with served.connect() as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.settimeout(0.5)
            try:
                for _ in range(100_000):
                    connection.sendall((b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n") * 100)
            except (TimeoutError, ConnectionResetError, BrokenPipeError):
                pass
            wait_for(lambda: served.connections() == 0, "the cut")
        reads = sum(1 for what, _ in served.store.asked if what == "get")
        assert reads < 50
        assert_goes_on(served)

    def test_a_write_whose_connection_was_reset_is_dropped(self, served: Any) -> None:
        """The client sends it and leaves while the worker is busy."""
        connection = served.connect()
        wait_for(lambda: served.state.connections, "the connection")

        def give_up() -> None:
            with connection:
                connection.sendall(b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\nx")
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

        served.call(give_up)
        wait_for(lambda: served.connections() == 0, "its end")
        assert served.store.commands == []

    def test_writes_are_refused_on_a_connection_that_waited_in_the_accept_queue(
        self, served: Any, monkeypatch: Any
    ) -> None:
        """Its writes may be older than the store promises, as after a worker was replaced. Reads are served."""
        monkeypatch.setattr(accepting, "PAUSE_MIN_S", -1.0)
        rest = b" HTTP/1.1\r\n" + HOST + b"Content-Length: 20000\r\n\r\n" + bytes(20_000)
        for request in (b"PUT /v1/kv/a", b"POST /v1/import"):
            assert_refused(served.raw(request + rest), 503, "stood_still")
        [(status, headers, _body)] = answers(served.raw(b"GET /livez" + rest + b"PUT /v1/kv/a" + rest))
        assert (status, headers["connection"]) == (200, "close")
        assert (served.store.commands, served.call(lambda: served.state.bodies_bytes)) == ([], 0)

    @pytest.mark.parametrize(("closes", "statuses"), [(False, [404, 204]), (True, [404, 503])])
    def test_queued_pipelined_write_gets_503_if_the_client_has_half_closed(
        self, served: Any, monkeypatch: Any, closes: bool, statuses: list[int]
    ) -> None:
        """A client that has closed may have given up, and written something newer elsewhere."""
        monkeypatch.setattr("raftkv_transport_http_falcon.connections.connection.PAUSE_MIN_S", -1.0)
        served.call(served.store.hold)
        with served.connect() as connection:
            write = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Connection: close\r\nContent-Length: 20000\r\n\r\n"
            connection.sendall(b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n" + write + bytes(20_000))
            wait_for(lambda: served.store.held and any(each._queue for each in served.state.connections), "both")
            if closes:
                connection.shutdown(socket.SHUT_WR)
            served.call(served.store.release)
            assert [status for status, _headers, _body in answers(read_all(connection))] == statuses
        assert (len(served.store.commands), served.call(lambda: served.state.bodies_bytes)) == (not closes, 0)

    def test_half_closed_client_gets_its_response(self, served: Any) -> None:
        """A client may shut down its sending side after the request."""
        received = served.raw(b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\nx")
        assert answers(received)[0][0] == 204

    @pytest.mark.parametrize("split", [False, True])
    def test_upgrade_offer_is_ignored(self, served: Any, split: bool) -> None:
        """Some clients offer HTTP/2 with each request. That changes nothing, and the body is read."""
        offer = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
        head = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + offer + b"Content-Length: 5\r\n\r\n"
        with served.connect() as connection:
            for _ in range(2):
                connection.sendall(head if split else head + b"value")
                if split:
                    time.sleep(0.05)
                    connection.sendall(b"value")
                assert connection.recv(65_536).startswith(b"HTTP/1.1 204")
            connection.sendall(b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + offer + b"\r\n")
            assert connection.recv(65_536).endswith(b"value")

    def test_connection_close_header_is_honoured_in_an_upgrade_request(self, served: Any) -> None:
        """After `Connection: close, Upgrade`, the connection closes. HTTP/1.0 requests stay HTTP/1.0."""
        for line, offer in (
            (b"GET /livez HTTP/1.1\r\n" + HOST, b"Connection: close, Upgrade\r\nUpgrade: h2c\r\n\r\n"),
            (b"GET /livez HTTP/1.0\r\n", b"Connection: Upgrade\r\nUpgrade: h2c\r\n\r\n"),
        ):
            with served.connect() as connection:
                connection.sendall(line + offer)
                received = b""
                while part := connection.recv(65_536):
                    received += part
            [(status, headers, _body)] = answers(received)
            assert (status, headers["connection"]) == (200, "close")

    def test_read_is_cancelled_when_its_client_disconnects(
        self, serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A read is cancelled when its client disconnects. Half-closed clients get their answer, and writes
        continue."""
        monkeypatch.setattr(connection_module, "_PROBE_INTERVAL_S", 0.05)
        served = serve(keepalive_s=0.2)
        served.request("PUT", "/v1/kv/a", b"1")
        served.call(served.store.hold)
        requests = (b"GET /v1/kv?count HTTP/1.1\r\n", b"GET /v1/kv/a HTTP/1.1\r\n", b"DELETE /v1/kv/a HTTP/1.1\r\n")
        with served.connect() as waiting:
            for number, request in enumerate((*requests, requests[1])):
                connection = waiting if number == len(requests) else served.connect()
                connection.sendall(request + HOST + b"\r\n")
                wait_for(lambda: len(served.store.held) == number + 1, "the request")  # noqa: B023
                if connection is waiting:
                    connection.shutdown(socket.SHUT_WR)
                else:
                    connection.close()
            wait_for(lambda: [each.cancelled() for each in served.store.held[:2]] == [True, True], "their end")
            assert not any(each.cancelled() for each in served.store.held[2:])
            response = http.client.HTTPResponse(waiting)
            served.call(lambda: served.store.release(reverse=True))
            response.begin()
            assert (response.status, response.read()) == (200, b"1")
        wait_for(lambda: served.store.record(b"a") is None, "the write")

    def test_websocket_request_is_not_upgraded(self, served: Any) -> None:
        """A request that offers an upgrade gets the ordinary response of its route."""
        served.request("PUT", "/v1/kv/a", b"1")
        offer = b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: x\r\nSec-WebSocket-Version: 13\r\n"
        assert answers(served.raw(b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + offer + b"\r\n"))[0][0] == 200

    def test_immediate_reset_leaves_no_open_file_or_log_line(
        self, served: Any, caplog: pytest.LogCaptureFixture
    ) -> None:
        """Port checks connect and reset. They leave no open file and no log message."""
        assert_goes_on(served)  # the loop opens a spare file with its first connection
        files = len(list(Path("/proc/self/fd").iterdir()))
        for _ in range(100):
            with served.connect() as connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert_goes_on(served)
        wait_for(lambda: len(list(Path("/proc/self/fd").iterdir())) <= files, "the files")
        assert not caplog.records

    @pytest.mark.long
    def test_unfinished_tls_handshake_counts_towards_the_connection_limit_and_times_out(
        self, serve: Callable[..., Any]
    ) -> None:
        """A connection counts before its TLS handshake, and closes in time without one."""
        tls = {"tls_cert_file": CERTIFICATE, "tls_key_file": CERTIFICATE}
        served = serve(**tls, connections_max=5, header_timeout_s=2.0)
        context = ssl.create_default_context(cafile=CERTIFICATE)

        def ask() -> bytes:
            with context.wrap_socket(served.connect(), server_hostname="localhost") as secure:
                secure.sendall(b"GET /livez HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n")
                return read_all(secure)

        with ExitStack() as held:
            silent = [held.enter_context(served.connect()) for _ in range(100)]
            wait_for(lambda: served.connections() > 5, "the silent ones")
            assert served.connections() < 100
            for each in silent:
                assert read_all(each) == b""
        wait_for(lambda: served.connections() == 0, "the room")
        assert ask().startswith(b"HTTP/1.1 200")

    def test_connections_above_the_limit_get_503(self, serve: Callable[..., Any]) -> None:
        """Above the limit, connections are answered 503 at once. When others have closed, there is room again."""
        served = serve(connections_max=5)
        held = [served.connect() for _ in range(5)]
        try:
            wait_for(lambda: served.connections() == 5, "five connections")
            with served.connect() as connection:
                received = b""
                while part := connection.recv(65_536):
                    received += part
            assert_refused(received, 503, "too_many_connections")
            assert "retry-after" in answers(received)[0][1]
        finally:
            for connection in held:
                connection.close()
        wait_for(lambda: served.connections() == 0, "the room")
        assert_goes_on(served)

    @pytest.mark.long
    def test_worker_at_the_connection_limit_recovers_when_connections_close(self, serve: Callable[..., Any]) -> None:
        """Idle connections fill the worker, which responds with 503 only while they are open."""
        served = serve(connections_max=1_000, header_timeout_s=60.0)
        held = [served.connect() for _ in range(1_000)]
        try:
            wait_for(lambda: served.connections() >= 1_000, "all connections")
            assert served.get("/livez").status == 503
        finally:
            for connection in held:
                connection.close()
        wait_for(lambda: served.connections() == 0, "the room")
        assert_goes_on(served)


@pytest.mark.parametrize("step_s", [-1e9, 1e30])
def test_metrics_and_logging_errors_do_not_fail_requests(
    served: Any, step_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection answers each request although the clock gives impossible durations and the log raises."""
    clock = itertools.count(0, step_s).__next__
    monkeypatch.setattr("raftkv_transport_http_falcon.connections.exchange.perf_counter", clock)
    monkeypatch.setattr(logging.getLogger("raftkv.http"), "handle", Mock(side_effect=RuntimeError))
    monkeypatch.setattr(served.store, "_enter", Mock(side_effect=RuntimeError))
    with closing(http.client.HTTPConnection("127.0.0.1", served.port, timeout=60)) as connection:
        for path, status in (("/version", 200), ("/v1/status", 500), ("/version", 200)):
            connection.request("GET", path)
            response = connection.getresponse()
            assert (response.status, bool(response.read()), response.will_close) == (status, True, False)
