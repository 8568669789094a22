"""The JSON gateway: its documents, and HTTP/1.1 with its limits."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPConnection, HTTPResponse

import pytest
from google.protobuf import json_format
from raftkv_transport_etcd.calls import gateway
from raftkv_transport_etcd.calls.json_mapping import document_of, message_of
from raftkv_transport_etcd.connections.exchange import AHEAD_BYTES, Exchange
from raftkv_transport_etcd.generated import etcd_pb2 as pb

from plugins.transport_etcd.tests.clients import read_all
from raftkv_core.errors import InvalidRequest
from raftkv_testing.transport import open_socket
from raftkv_testing.waiting import wait_for

PUT = b'POST /v3/kv/put HTTP/1.1\r\nContent-Length: 14\r\n\r\n{"key":"YQ=="}'


def ask(server, verb, path, body=None, **headers):
    connection = server.keep(HTTPConnection(*server.address, timeout=20))
    connection.request(verb, path, body, headers)
    return connection.getresponse()


def until_closed(server, sent):
    with open_socket(server.address) as connection:
        with suppress(ConnectionError):
            connection.sendall(sent)
        return read_all(connection)


def filled(descriptor, depth=0):
    """Return arguments that set every field."""
    samples = {3: -(1 << 62), 4: (1 << 64) - 1, 8: True, 9: "ü\n", 12: b"\xff\xfe\0", 13: 7, 14: 1}
    arguments = {}
    for field in descriptor.fields:
        if field.message_type is None or depth < 3:
            value = filled(field.message_type, depth + 1) if field.message_type else samples[field.type]
            arguments[field.name] = [value, value] if field.is_repeated else value
    return arguments


def test_json_conversion_matches_protobuf_for_every_message():
    """Encoding and decoding agree with protobuf's converter, for both spellings of field names."""
    for name, descriptor in pb.DESCRIPTOR.message_types_by_name.items():
        message = getattr(pb, name)(**filled(descriptor))
        document = json_format.MessageToDict(message, preserving_proto_field_name=True)
        assert document_of(message) == document
        assert message_of(type(message), document) == message
        assert message_of(type(message), json_format.MessageToDict(message, use_integers_for_enums=True)) == message


@pytest.mark.parametrize(
    ("document", "said"),
    [
        ([], "must be a JSON object"),
        ({"compare": {}}, '"compare" must be a list'),
        ({"compare": [{"key": "foo"}]}, '"key" must be in base64'),
        ({"compare": [{"key": "a b!"}]}, '"key" must be in base64'),
        ({"compare": [{"key": 5}]}, '"key" must be in base64'),
        ({"compare": [{"target": "mod"}]}, '"target" must be one of VERSION, CREATE, MOD'),
        ({"compare": [{"target": 1 << 40}]}, "not a TxnRequest"),
        ({"compare": [{"version": 1.5}]}, '"version" must be a whole number'),
        ({"compare": [{"version": True}]}, '"version" must be a whole number'),
        ({"compare": [{"version": str(1 << 63)}]}, "not a TxnRequest"),
        ({"success": [{"request_put": {"prev_kv": "false"}}]}, '"prev_kv" must be true or false'),
        (json.loads('{"success":[{"request_txn":' * 60 + "{}" + "}]}" * 60), "more than 100 levels"),
    ],
)
def test_field_of_the_wrong_type_is_rejected(document, said):
    """A value of the wrong type is refused, and the error names its field."""
    with pytest.raises(InvalidRequest, match=said):
        message_of(pb.TxnRequest, document)


@pytest.mark.parametrize("route", ["lease/grant", "lease/keepalive"])
@pytest.mark.parametrize(
    ("number", "expected"),
    [
        *((each, 30) for each in ("30.0", '"30.0"', "3e1", '"3E+1"', "300e-1")),
        ("9007199254740993.0", (1 << 53) + 1),
    ],
)
def test_integer_field_accepts_a_whole_number_in_any_notation(server, route, number, expected):
    """etcd3gw sends a TTL of 30.0. A number that no float can hold is not rounded, in a stream neither."""
    document = json.load(ask(server, "POST", f"/v3/{route}", f'{{"ID": {number}, "TTL": 30.0}}'))
    assert document.get("result", document)["ID"] == str(expected)


@pytest.mark.parametrize(
    "number", ["2.5", '"2.5"', "1e-1", "30.000000000000000001", "1e19", "1e999999999", '"1e999"']
)
def test_integer_field_refuses_fractions_and_huge_numbers(server, number):
    """Nothing is rounded or cut off."""
    response = ask(server, "POST", "/v3/lease/grant", f'{{"TTL": {number}}}')
    assert (response.status, response.headers["raftkv-code"]) == (400, "malformed")


def test_websocket_handshake_is_refused_with_the_alternatives(server):
    """etcd's gateway serves watches over WebSocket, so the error says that this one does not."""
    headers = {"Connection": "Upgrade", "Upgrade": "websocket", "Origin": "http://localhost"}
    response = ask(server, "GET", "/v3/watch", **headers)
    message = json.load(response)["message"]
    assert (response.status, "no WebSocket" in message, "POST /v3/watch" in message) == (404, True, True)


def test_gateway_accepts_unquoted_numbers_nulls_unknown_fields_and_url_safe_base64():
    """The gateway accepts unquoted numbers, null, unknown fields, and base64 that is URL-safe or has line breaks."""
    document = {"key": "-_8=", "value": "YW\nJj\n", "lease": 5, "prev_kv": None, "newer": 1}
    assert message_of(pb.PutRequest, document) == pb.PutRequest(key=b"\xfb\xff", value=b"abc", lease=5)


@pytest.mark.parametrize("path", ["/v3/kv/put", "/v3/watch"])
@pytest.mark.parametrize(
    "body", [b"{", b"[" * 100_000, b'{"key": "\xff"}x', b"1"], ids=["cut", "deep", "bytes", "number"]
)
def test_malformed_body_is_rejected(server, path, body):
    """The error has etcd's format."""
    response = ask(server, "POST", path, body)
    text = response.read().splitlines()[-1]
    assert b"raftkv: " in text
    assert (response.status, json.loads(text)["code"]) == (400, 3)


def test_error_has_etcds_json_body_and_raftkv_headers(server):
    """The error text is exactly etcd's, because Patroni compares it."""
    response = ask(server, "POST", "/v3beta/kv/lease/revoke?x=1", b'{"ID": 5}')
    text = "etcdserver: requested lease not found"
    assert (response.status, json.load(response)) == (404, {"error": text, "message": text, "code": 5})
    assert (response.headers["raftkv-code"], response.headers["raftkv-outcome"]) == ("lease_not_found", "not_applied")


@pytest.mark.parametrize("headers", [{}, {"Authorization": "anything"}])
def test_cross_origin_post_to_an_unauthenticated_listener_is_refused(server, headers):
    """Any web page can make a browser send a POST to loopback, so the gateway refuses it."""
    assert ask(server, "POST", "/v3/kv/put", b'{"key":"YQ=="}', Origin="http://page.example", **headers).status == 403
    assert not server.store.commands


@pytest.mark.parametrize("path", ["/v3/kv/put", "/v3/kv/range", "/v3/watch", "/v3/maintenance/snapshot"])
def test_page_that_rebinds_its_name_can_neither_read_nor_write(server, path):
    """The gateway takes only POST, for which a browser sends Origin even to the page's own origin."""
    page = {"Host": "page.example:2379", "Origin": "http://page.example:2379"}
    assert ask(server, "POST", path, b'{"key":"YQ=="}', **page).status == 403
    assert ask(server, "GET", path, None, Host=page["Host"]).status == 404


def test_json_stream_handles_messages_as_they_arrive(server):
    """Each response is one chunk, which etcd3gw parses by itself."""
    connection = server.keep(open_socket(server.address))
    connection.sendall(b"POST /v3/lease/keepalive HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")
    for part in (b' {"ID"', b':1}\n{"ID":2} {"I'):
        connection.sendall(b"%x\r\n%b\r\n" % (len(part), part))
    response = server.keep(HTTPResponse(connection))
    response.begin()
    assert [json.loads(response.read1())["result"]["ID"] for _ in range(2)] == ["1", "2"]
    connection.sendall(b'5\r\nD":3}\r\n0\r\n\r\n')
    assert json.loads(response.read())["result"]["ID"] == "3"


def test_json_is_also_served_over_http2(server, etcd):
    """One connection carries JSON calls, JSON streams and gRPC."""
    put, watch = (etcd.begin(path, kind="application/json") for path in ("/v3/kv/put", "/v3/watch"))
    etcd.send(put, b'{"key":"YQ=="}', end=True)
    assert json.loads(etcd.whole(put).body)["header"]["revision"] == "1"
    etcd.send(watch, b'{"create_request":{"key":"YQ==","start_revision":1}}', end=True)
    while etcd.answers[watch].body.count(b"\n") < 2:
        etcd.read()
    assert json.loads(etcd.answers[watch].body.splitlines()[1])["result"]["events"][0]["kv"]["key"] == "YQ=="
    assert etcd("KV/Range", key=b"a").count == 1


def test_pipelined_requests_are_answered_in_order(server):
    """Answers keep their order even if a request is refused before its body is read."""
    unknown = b"POST /nothing HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}"
    last = b"HEAD /version HTTP/1.1\r\nConnection: close\r\n\r\n"
    answers = until_closed(server, PUT + unknown + PUT + last).split(b"HTTP/1.1 ")[1:]
    assert [answer[:3] for answer in answers] == [b"200", b"404", b"200", b"200"]
    assert b'"revision":"2"' in answers[2]
    assert answers[3].endswith(b"\r\n\r\n")


def test_upgrade_header_is_ignored(server):
    """Java's client makes one with each request. The body is read, and the connection stays usable."""
    offer = PUT.replace(b"\r\n\r\n", b"\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")
    answers = until_closed(server, offer + offer.replace(b": Upgrade", b": Upgrade, close"))
    assert answers.count(b"HTTP/1.1 200 ") == 2
    assert len(server.store.commands) == 2


def test_incomplete_stream_message_times_out(server):
    """The stream ends with the reason."""
    connection = server.keep(open_socket(server.address))
    connection.sendall(b'POST /v3/watch HTTP/1.1\r\nContent-Length: 100\r\n\r\n{"create')
    wait_for(lambda: server.worker.running, "the stream")
    wait_for(lambda: server.let_pass(31) or not server.worker.running, "its end")
    assert b"not complete after 30 s" in connection.recv(1_000)


def test_fast_sender_gets_backpressure_instead_of_an_error(server):
    """The server stops reading while it is busy with earlier documents."""
    body = b'{"create_request":{"key":"YQ=="}}' + b" " * (4 << 20) + b'{"create_request":{"key":"Yg=="}}'

    def is_held_back():
        return any(connection.input._is_paused for connection in server.worker.connections)

    server.call(server.store.hold)
    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(ask, server, "POST", "/v3/watch", body)
        wait_for(lambda: server.store.held and server.call(is_held_back), "a pause")
        server.let_pass(3_600)
        server.call(server.store.reset)
        assert all(json.loads(asking.result().readline())["result"]["created"] for _ in range(2))


def test_encoding_a_long_response_yields_to_the_event_loop(server, etcd, monkeypatch):
    """Ranges, transactions and events are the same as over gRPC, and events keep their order."""
    monkeypatch.setattr(gateway, "TIME_SLICE_S", -1.0)
    turns, step = [], Exchange._run_deferred_step
    monkeypatch.setattr(Exchange, "_run_deferred_step", lambda *arguments: turns.append(step(*arguments)))
    everything = {"key": b"k", "range_end": b"l"}
    server.put(*[b"k%03d" % number for number in range(300)], value=bytes(100))
    server.put(b"k", value=bytes(50_000))
    txn = {"success": [{"request_range": everything}, {"request_range": {"key": b"k"}}]}
    assert server.json()("KV/Txn", **txn).responses == etcd("KV/Txn", **txn).responses
    assert len(turns) > 300
    watch = server.json().responses("Watch/Watch", create_request={**everything, "prev_kv": True})
    next(watch)
    etcd("KV/DeleteRange", **everything)
    server.put(b"k")
    events = []
    while len(events) < 302:
        events += [event.type for event in next(watch).events]
    assert events == [1] * 301 + [0]


def test_json_request_with_too_many_elements_is_refused(server):
    """Converting such a request would block the worker for seconds."""
    response = ask(server, "POST", "/v3/kv/txn", b'{"success":[%b{}]}' % (b"{}," * 500_000))
    assert "65536" in response.headers["raftkv-detail"]


def test_http_1_0_and_expect_continue_are_supported(server):
    """An HTTP/1.0 client gets a stream without chunks, and `Expect: 100-continue` is answered."""
    answer = until_closed(server, b'POST /v3/lease/keepalive HTTP/1.0\r\nContent-Length: 8\r\n\r\n{"ID":1}')
    assert json.loads(answer.partition(b"\r\n\r\n")[2])["result"]["ID"] == "1"
    connection = server.keep(open_socket(server.address))
    connection.sendall(b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 14\r\nExpect: 100-continue\r\n\r\n")
    assert connection.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET /version HTTP/1.1\r\nA: " + b"a" * 25_000, 431),
        (b"GET /" + b"a" * 25_000, 431),
        (b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (b"CONNECT localhost:1 HTTP/1.1\r\n\r\n", 400),
    ],
    ids=["long header", "long path", "two lengths", "proxy"],
)
def test_malformed_request_gets_an_error_status_and_the_connection_closes(server, sent, status):
    """Nothing is proposed."""
    assert until_closed(server, sent).startswith(b"HTTP/1.1 %d " % status)
    assert not server.store.commands


def test_unfinished_headers_time_out(server):
    """Incomplete headers get a 408 long before the keep-alive timeout."""
    connection = server.keep(open_socket(server.address))
    connection.sendall(PUT + b"GET /version HTTP/1.1\r\n")
    response = server.keep(HTTPResponse(connection))
    response.begin()
    response.read()
    server.let_pass(31)
    assert connection.recv(100).startswith(b"HTTP/1.1 408 ")


def test_half_closed_connection_gets_its_write_response(server):
    """As with `nc -N`. The worker finds the end of the input together with the request."""
    connection = server.keep(open_socket(server.address))
    server.call(server.store.hold)
    server.call(lambda: (connection.sendall(PUT), connection.shutdown(socket.SHUT_WR)))
    wait_for(lambda: server.store.held, "the write")
    ask(server, "GET", "/version").read()  # by now the worker has read the end of the input
    server.call(server.store.release)
    assert read_all(connection).startswith(b"HTTP/1.1 200 ")
    assert len(server.store.commands) == 1


@pytest.mark.parametrize("blanks", [0, AHEAD_BYTES])
def test_watch_is_cancelled_when_its_client_disconnects(server, blanks):
    """This holds even if the client had sent so much that the worker stopped reading."""
    body = b'{"create_request":{"key":"YQ=="}}' + b" " * blanks
    request = b"POST /v3/watch HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    with open_socket(server.address) as connection:
        wait_for(lambda: server.worker.connections, "the connection")
        (accepted,) = server.worker.connections
        server.call(
            lambda: [accepted.data_received(request[at : at + 4_096]) for at in range(0, len(request), 4_096)]
        )
        assert connection.recv(100).startswith(b"HTTP/1.1 200 ")
    wait_for(lambda: not server.call(server.in_use), "the end of the watch")


def test_too_many_pipelined_requests_close_the_connection(server):
    """The server closes the connection, and discards the queued requests."""
    server.call(server.store.hold)
    with open_socket(server.address) as connection:
        connection.sendall(PUT)
        # If everything arrived at once, the server could close the connection before it starts the first request.
        wait_for(lambda: server.store.held, "the first write")
        with suppress(ConnectionError):
            connection.sendall(PUT * 2_000)
        assert read_all(connection) == b""
    server.call(server.store.release)
    wait_for(lambda: not server.call(server.in_use), "the end of the first request")
    assert (len(server.store.commands), server.worker.metrics["connections_dropped_total"]) == (1, 1)


@pytest.mark.long
def test_slow_watcher_misses_no_events_and_uses_bounded_memory(server):
    """The worker buffers little for a slow client, and reads the rest from the history later."""
    watch = server.json().responses("Watch/Watch", create_request={"key": b"a"})
    next(watch)
    server.put(*[b"a"] * 40, value=bytes(500_000))
    wait_for(lambda: server.worker.unread.held_bytes, "a full socket")
    assert server.worker.unread.held_bytes < 8 << 20
    versions = []
    while len(versions) < 40:
        versions += [event.kv.version for event in next(watch).events]
    assert versions == [*range(1, 41)]
