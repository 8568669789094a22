"""NDJSON out of the store and into it, in bodies of any length."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import Endpoint, read_all
from plugins.transport_http_falcon.tests.imports import load
from raftkv_core import commands
from raftkv_core.errors import Overloaded, Unavailable
from raftkv_testing.deployment import DEADLINE_S
from raftkv_testing.waiting import wait_for


def export(server: Endpoint, query: str = "") -> tuple[list[Any], Any]:
    """Return the rows and the end line."""
    answer = server.get(f"/v1/export?{query}")
    assert (answer.status, answer.headers["content-type"]) == (200, "application/x-ndjson"), answer
    *rows, last = [json.loads(line) for line in answer.body.splitlines()]
    return rows, last


def line(number: int, value: str = "v") -> bytes:
    return b'{"key":"k%06d","value":"%b"}\n' % (number, value.encode())


class TestExport:
    def test_export_returns_one_line_per_key_in_order(self, serve: Callable[..., Any]) -> None:
        """Rows come in order, across pages. The end line has their number and revision."""
        served = serve(page_rows_max=10)
        served.call(lambda: served.store.set_up(**{f"k{number:04}": b"v" for number in range(2_500)}))
        rows, last = export(served)
        assert [row["key"] for row in rows] == [f"k{number:04}" for number in range(2_500)]
        assert rows[6] == {"key": "k0006", "value": "v", "create_revision": 7, "mod_revision": 7, "version": 1}
        assert last == {"end": True, "revision": 2_500, "rows": 2_500}

    def test_export_excludes_concurrent_writes(
        self, serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Keys written during an export are not in it."""
        served = serve(page_bytes_max=64 << 10)
        store = served.store
        served.call(lambda: store.set_up(**{f"k{number:02}": b"old" * 10_000 for number in range(20)}))
        read = store.range

        async def disturbed(*arguments: Any, **options: Any) -> Any:
            found = await read(*arguments, **options)
            store.apply(commands.put(b"k19", b"new"))
            store.apply(commands.delete(b"k18"))
            return found

        monkeypatch.setattr(store, "range", disturbed)
        rows, last = export(served)
        assert {row["value"] for row in rows} == {"old" * 10_000}
        assert (len(rows), last["revision"]) == (20, 20)

    @pytest.mark.parametrize(
        ("query", "expected"),
        [
            ("prefix=a", ["a1", "a2"]),
            ("start=a2", ["a2", "b1"]),
            ("after=a1", ["a2", "b1"]),
            ("after=b1", []),
            ("prefix=c", []),
            ("revision=1&level=stale", ["a1"]),
        ],
    )
    def test_export_accepts_list_parameters_except_paging(self, served: Any, query: str, expected: list[str]) -> None:
        """An export takes the parameters of a list, except those for pages."""
        served.call(lambda: served.store.set_up(a1=b"1", a2=b"2", b1=b"3"))
        rows, last = export(served, query)
        assert [row["key"] for row in rows] == expected
        assert last["rows"] == len(expected)

    def test_export_that_fails_before_streaming_returns_an_http_error_status(self, served: Any) -> None:
        """Errors before the first line are reported by the status."""
        served.get("/v1/export?limit=1").assert_problem(400, "unknown_parameter")
        served.get("/v1/export?revision=9").assert_problem(400, "future_revision")
        served.store.error = Unavailable("no leader")
        served.get("/v1/export").assert_problem(503, "unavailable")

    def test_compaction_during_an_export_ends_it_with_an_error_line(
        self, serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """If the revision is compacted meanwhile, the last line reports the error, and the body has no end."""
        served = serve()
        store = served.store
        served.call(lambda: store.set_up(**{f"k{number:04}": b"v" for number in range(1_500)}))
        read = store.range

        async def compacting(start: bytes, *arguments: Any, **options: Any) -> Any:
            if start > b"k0999":
                store.apply(commands.put(b"k0000", b"new"))
                store.compact(store.revision)
            return await read(start, *arguments, **options)

        monkeypatch.setattr(store, "range", compacting)
        received = served.raw(b"GET /v1/export HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert received.count(b'"mod_revision"') == 1_000
        assert b'{"error":{' in received
        assert b'"code":"compacted"' in received
        assert b'"end"' not in received
        assert not received.endswith(b"0\r\n\r\n"), "a chunked body without its last chunk"

    def test_truncated_export_is_detectable_in_http_1_0(self, served: Any) -> None:
        """nginx speaks HTTP/1.0 by default, where a closed connection looks like the end of the body."""
        served.call(lambda: served.store.set_up(**{f"k{number:03}": b"v" * 100_000 for number in range(200)}))
        assert served.raw(b"GET /v1/export?prefix=k00 HTTP/1.0\r\n\r\n").endswith(b'"rows":10}\n')
        with served.connect() as connection:
            connection.sendall(b"GET /v1/export HTTP/1.0\r\n\r\n")
            assert connection.recv(1)
            served.call(lambda: [each.transport.abort() for each in list(served.state.connections)])
            with pytest.raises(ConnectionResetError):
                list(iter(partial(connection.recv, 1 << 20), b""))

    @pytest.mark.parametrize("version", [b"1.1", b"1.0"])
    @pytest.mark.parametrize("event", ["half-closed at once", "half-closed later", "the node stops"])
    def test_export_completes_even_if_the_client_half_closes_or_the_server_shuts_down(
        self, serve: Callable[..., Any], version: bytes, event: str
    ) -> None:
        """A client that closes its sending side gets the whole export, and so does one whose node stops."""
        served = serve(page_bytes_max=1 << 20)
        served.call(lambda: served.store.set_up(**{f"k{number:03}": b"v" * 100_000 for number in range(100)}))

        def for_each(act: Callable[[Any], Any]) -> Any:
            return served.call(lambda: [act(each) for each in list(served.state.connections)])

        with served.connect() as connection:
            connection.sendall(b"GET /v1/export HTTP/%b\r\nHost: localhost\r\n\r\n" % version)
            if event == "half-closed at once":
                connection.shutdown(socket.SHUT_WR)
            wait_for(lambda: for_each(lambda each: each.output.is_full) == [True], "a full buffer")
            if event == "half-closed later":
                connection.shutdown(socket.SHUT_WR)
            elif event == "the node stops":
                for_each(lambda each: each.shutdown())
            tail = b""
            while part := connection.recv(1 << 20):
                tail = tail[-50:] + part
                for_each(lambda each: each.output.is_full or each.expire(served.loop.time() + 5))
        assert b'"rows":100}\n' in tail


class TestLoad:
    def test_any_export_can_be_imported(self, serve: Callable[..., Any]) -> None:
        """An export with any keys, values and content types can be imported."""
        one, other = serve(), serve()
        one.request("PUT", "/v1/kv/%FF%0A", b"\x00\xff", {"Content-Type": "image/png"})
        one.request("PUT", "/v1/kv/%C3%A4", "ü\u2028\n".encode())
        one.request("PUT", "/v1/kv/empty", b"")
        exported = one.get("/v1/export").body
        answer = load(other, exported)
        assert (answer.status, answer.json()) == (200, {"revision": 1, "written": 3})
        assert answer.headers["raftkv-revision"] == "1"
        for path in ("/v1/kv/%FF%0A", "/v1/kv/%C3%A4", "/v1/kv/empty"):
            there, here = one.get(path), other.get(path)
            assert (here.body, here.headers["content-type"]) == (there.body, there.headers["content-type"])

    @pytest.mark.long
    def test_import_may_exceed_the_body_limit(self, serve: Callable[..., Any]) -> None:
        """An import may be larger than the limit for all bodies, with Content-Length or chunked."""
        served = serve(body_bytes_max=2 << 20, bodies_bytes_max=4 << 20)
        value = "v" * 10_000
        answer = load(served, b"".join(line(number, value) for number in range(600)))
        assert answer.json()["written"] == 600
        answer = load(served, (line(number, value) for number in range(600)))
        assert (answer.status, answer.json()["written"]) == (200, 600)
        assert served.get("/v1/kv?count&limit=0").json()["count"] == 600
        largest = max(map(len, served.store.commands))
        assert 256 << 10 < largest < 300 << 10, "transactions are bounded, and not tiny"

    def test_import_of_a_file_with_a_byte_order_mark_writes_only_keys_without_a_lease(self, served: Any) -> None:
        """Editors on Windows add the mark. The response counts the skipped keys."""
        body = b'\xef\xbb\xbf{"key":"a","value":"1"}\n{"key":"b","value":"2","lease":"5d"}\n'
        assert load(served, body).json() == {"revision": 1, "written": 1, "skipped": 1}

    def test_import_accepts_blank_lines_and_a_missing_final_newline(self, served: Any) -> None:
        """Empty lines and CR LF are accepted. Without any rows, the answer has the current revision."""
        body = b'{"key":"a","value":"1"}\r\n\n{"key":"b","value":"2"}'
        assert load(served, body).json()["written"] == 2
        assert load(served, b"").json() == {"revision": 1, "written": 0}

    @pytest.mark.parametrize(
        ("bad", "status", "code", "detail"),
        [
            (b"{", 400, "malformed_body", "JSON"),
            (b'{"key":"a","value":5}', 400, "malformed_body", "put it in quotes"),
            (b'{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1}', 400, "malformed_body", "etcd"),
            (b"[]", 400, "malformed_body", "map"),
            (b'{"key":"a"}', 400, "malformed_body", "value must be text, or value_base64"),
            (b'{"key":"a","key":"b","value":""}', 400, "malformed_body", "twice"),
            (b'{"key":"a","value":"","ttl":1}', 400, "malformed_body", "ttl"),
            (b'{"key":"a","value":"","ttl_s":0}', 400, "malformed_body", "above 0"),
            (b'{"key_base64":"?","value":""}', 400, "malformed_body", "base64"),
            (b'{"key":"","value":""}', 400, "empty_key", ""),
            (b'{"key":"%b","value":""}' % (b"k" * 4_097), 400, "key_too_long", ""),
            (b'{"key":"a","value":"%b"}' % (b"v" * ((3 << 19) + 1)), 413, "value_too_large", ""),
            (b'{"key":"a","value":"%b"}' % (b"v" * (5 << 20)), 413, "line_too_large", "4194304"),
            (b'{"error":{"code":"compacted"}}', 400, "malformed_body", "truncated"),
            (b"[" * 100_000, 400, "malformed_body", ""),
        ],
    )
    def test_invalid_line_is_reported_after_earlier_lines_are_written(
        self, served: Any, bad: bytes, status: int, code: str, detail: str
    ) -> None:
        """The error names the line and the cause. All lines before it are written, so the import can continue
        there."""
        before = b"".join(line(number) for number in range(300))
        answer = load(served, before + b"\n" + bad + b"\n" + line(999))
        problem = answer.json()
        assert (answer.status, problem["code"], problem["outcome"]) == (status, code, "not_applied")
        assert (problem["line"], problem["written"]) == (302, 300)
        assert "line 302: " in problem["detail"]
        assert detail in problem["detail"]
        assert served.get("/v1/kv?count&limit=0").json()["count"] == 300

    def test_failed_import_reports_progress_and_can_be_repeated(self, served: Any) -> None:
        """After a failure of the store, repeating the same import completes it."""
        body = b"".join(line(number) for number in range(700))
        served.store.on_moved.append(lambda: setattr(served.store, "error", Overloaded("busy")))
        answer = load(served, body)
        problem = answer.json()
        assert (answer.status, problem["outcome"], problem["retryable"]) == (429, "not_applied", True)
        assert (problem["line"], problem["written"]) == (257, 256)
        served.store.on_moved.clear()
        served.store.error = None
        assert load(served, b"".join(body.splitlines(keepends=True)[256:])).json()["written"] == 444
        assert load(served, body).json()["written"] == 700
        assert served.get("/v1/kv?count&limit=0").json()["count"] == 700

    def test_import_overwrites_large_values_in_several_batches(self, served: Any) -> None:
        """Small rows can replace more old data than one command may."""
        for number in range(20):
            served.request("PUT", f"/v1/kv/k{number:06}", b"v" * (1 << 20))
        assert load(served, b"".join(line(number) for number in range(20))).json()["written"] == 20
        assert served.get("/v1/kv/k000019").body == b"v"

    @pytest.mark.parametrize(
        ("headers", "status", "code"),
        [
            ({"Content-Type": "application/json"}, 415, "content_type"),
            ({"Content-Encoding": "gzip"}, 415, "content_encoding"),
            ({"Accept": "image/png"}, 406, "not_acceptable"),
            ({"If-None-Match": "*"}, 400, "bad_precondition"),
            ({"Idempotency-Key": "once"}, 400, "bad_precondition"),
            ({"Raftkv-Only-Changes": "yes"}, 400, "bad_parameter"),
        ],
    )
    def test_unsupported_import_is_refused_before_the_body_is_read(
        self, served: Any, headers: dict[str, str], status: int, code: str
    ) -> None:
        """Unsupported requests are refused before a line is read."""
        load(served, line(1), **headers).assert_problem(status, code)
        load(served, line(1), path="/v1/import?prefix=a").assert_problem(400, "unknown_parameter")
        assert served.store.revision == 0

    def test_refused_import_gets_no_100_continue(self, serve: Callable[..., Any], tmp_path: Any) -> None:
        """With `Expect: 100-continue`, the client is only asked to send a body that will be read."""
        tokens = tmp_path / "tokens"
        tokens.write_text("secret\n")
        served = serve(token_file=str(tokens))
        head = b"POST /v1/import HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: %d\r\n"
        head += b"Content-Type: application/x-ndjson\r\n"
        with served.connect() as client:
            client.sendall(head % 1_000 + b"\r\n")
            assert client.recv(65536).startswith(b"HTTP/1.1 401 ")
            assert read_all(client) == b""
        with served.connect() as client:
            client.sendall(head % len(line(1)) + b"Authorization: Bearer secret\r\nConnection: close\r\n\r\n")
            assert client.recv(65536) == b"HTTP/1.1 100 Continue\r\n\r\n"
            client.sendall(line(1))
            assert read_all(client).startswith(b"HTTP/1.1 200 ")

    def test_requests_pipelined_before_and_after_an_import_are_answered_in_order(self, served: Any) -> None:
        """Pipelined requests around an import are answered in order."""
        get = b"GET /v1/kv/k000001 HTTP/1.1\r\nHost: localhost\r\n%b\r\n"
        head = b"POST /v1/import HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n"
        head += b"Content-Type: application/x-ndjson\r\n\r\n"
        body = b"".join(line(number) for number in range(1_000))
        received = served.raw(get % b"" + head % len(body) + body + get % b"Connection: close\r\n")
        statuses = [part[:3] for part in received.split(b"HTTP/1.1 ")[1:]]
        assert statuses == [b"404", b"200", b"200"], received


class Sender:
    """A client that sends lines for as long as they are taken."""

    def __init__(self, server: Endpoint) -> None:
        self.socket = server.connect()
        self.socket.sendall(
            b"POST /v1/import HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-ndjson\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n"
        )
        self.sent = 0
        self.rest = b""
        """Of a chunk that was sent in part."""

    def send(self, data: bytes) -> None:
        self.socket.sendall(b"%x\r\n%b\r\n" % (len(data), data))

    def send_until_full(self, most: int) -> None:
        """Send until the node stops reading, or `most` bytes are sent."""
        self.socket.setblocking(False)
        chunk = line(1, "v" * 10_000)
        with suppress(BlockingIOError):
            while self.sent < most:
                self.rest = self.rest or b"%x\r\n%b\r\n" % (len(chunk), chunk)
                taken = self.socket.send(self.rest)
                self.sent += taken
                self.rest = self.rest[taken:]
        self.socket.settimeout(DEADLINE_S)


@pytest.fixture
def sender(serve: Callable[..., Any]) -> Iterator[Callable[..., tuple[Any, Sender]]]:
    senders: list[Sender] = []

    def make(**settings: Any) -> tuple[Any, Sender]:
        served = serve(**settings)
        senders.append(Sender(served))
        return served, senders[-1]

    yield make
    for each in senders:
        each.socket.close()


class TestPace:
    def test_busy_store_applies_backpressure_to_an_import(self, sender: Callable[..., Any]) -> None:
        """While the store is busy, the node stops reading from the client, and no data is lost."""
        served, client = sender()
        served.call(served.store.hold)
        before = -1
        while client.sent != before:  # the kernel takes a little more after each look
            before = client.sent
            client.send_until_full(64 << 20)
            wait_for(lambda: served.store.held, "a transaction")
        assert client.sent < 32 << 20
        assert len(served.store.held) == 1, "one transaction at a time"
        served.call(served.store.release)
        client.socket.sendall(client.rest + b"0\r\n\r\n")
        answer = client.socket.recv(65536)
        assert answer.startswith(b"HTTP/1.1 200 "), answer
        assert json.loads(answer.partition(b"\r\n\r\n")[2])["written"] == served.store.record(b"k000001").version

    def test_stalled_import_gets_408_with_its_progress(self, sender: Callable[..., Any]) -> None:
        """The client gets status 408 after `body_timeout_s`, with the number of written lines."""
        _served, client = sender(body_timeout_s=0.2)
        client.send(line(1) + line(2) + b'{"key":')
        answer = read_all(client.socket)
        assert answer.startswith(b"HTTP/1.1 408 ")
        assert b"connection: close" in answer
        problem = json.loads(answer.partition(b"\r\n\r\n")[2])
        assert (problem["code"], problem["line"], problem["written"]) == ("body_timeout", 3, 2)

    def test_backpressure_does_not_trigger_the_body_timeout(self, sender: Callable[..., Any]) -> None:
        """A client that is held back for longer than `body_timeout_s` is not refused."""
        served, client = sender()
        served.call(served.store.hold)
        client.send(b"".join(line(number) for number in range(600)))  # one is under way, and the next is full
        wait_for(lambda: served.store.held, "a transaction")
        later = served.loop.time() + 1_000
        served.call(lambda: [connection.expire(later) for connection in served.state.connections])
        served.call(served.store.release)
        client.socket.sendall(b"0\r\n\r\n")
        assert client.socket.recv(65536).startswith(b"HTTP/1.1 200 ")

    def test_disconnect_discards_an_incomplete_line(self, sender: Callable[..., Any]) -> None:
        """If the client disconnects, only complete lines are written, and the next import has a free place."""
        served, client = sender()
        client.send(line(1) + b'{"key":"k2","value":"1"}')
        client.socket.shutdown(socket.SHUT_WR)
        assert read_all(client.socket).startswith(b"HTTP/1.1 400 ")
        assert [served.store.value(key) for key in (b"k000001", b"k2")] == [b"v", None]
        wait_for(lambda: served.connections() == 0, "the end of the connection")

    def test_ninth_concurrent_import_gets_a_retryable_error(self, serve: Callable[..., Any]) -> None:
        """Imports take memory, so a worker refuses the ninth with a retryable error. Other writes continue."""
        served = serve()
        senders = [Sender(served) for _ in range(8)]
        wait_for(lambda: served.connections() == 8, "eight loads")
        load(served, line(1)).assert_problem(429, "overloaded")
        assert served.request("PUT", "/v1/kv/a", b"1").status == 204
        for each in senders:
            each.socket.sendall(b"0\r\n\r\n")
            assert each.socket.recv(65536).startswith(b"HTTP/1.1 200 ")
            each.socket.close()
        assert load(served, line(1)).status == 200

    def test_client_that_keeps_sending_still_receives_the_refusal(self, served: Any) -> None:
        """The client still gets the reason."""
        body = b"[]\n" + b"".join(line(number, "v" * 1_000) for number in range(4_000))
        problem = load(served, body).json()
        assert (problem["line"], problem["written"]) == (1, 0)


@pytest.mark.long
def test_real_workers_export_and_import_more_than_the_body_limit(gunicorn: Callable[..., Any]) -> None:
    """Real workers export and import more data than a normal body may have."""
    one, other = gunicorn(), gunicorn()
    value = "v" * 1_000
    assert load(one, (line(number, value) for number in range(6_000))).json()["written"] == 6_000
    exported = one.get("/v1/export").body
    assert exported.count(b"\n") == 6_001
    assert len(exported) > 6_000_000
    assert load(other, exported).json()["written"] == 6_000
    again = other.get("/v1/export").body
    assert json.loads(again.splitlines()[-1])["rows"] == 6_000


@pytest.mark.long
def test_shutdown_aborts_an_import_and_reports_its_progress(gunicorn: Callable[..., Any]) -> None:
    """A stop ends the import, and the error says how much was written."""
    server = gunicorn(graceful_timeout_s=60.0)
    client = Sender(server)
    client.send(line(1) + line(2))
    server.process.terminate()
    answer = read_all(client.socket)
    client.socket.close()
    assert answer.startswith(b"HTTP/1.1 503 ")
    assert json.loads(answer.partition(b"\r\n\r\n")[2])["written"] == 2
    assert server.stop() == 0
