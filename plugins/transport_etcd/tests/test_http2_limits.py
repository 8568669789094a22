"""Clients that break HTTP/2 or ask for too much lose their stream or connection, and others are still served."""

import gc
import random
import struct
from contextlib import suppress

import pytest
from hpack import Encoder
from raftkv_transport_etcd.connections import http2
from raftkv_transport_etcd.connections.exchange import Exchange
from raftkv_transport_etcd.connections.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    Code,
    frame,
)
from raftkv_transport_etcd.generated import etcd_pb2 as pb

from plugins.transport_etcd.tests.clients import Failed, framed, path_of, read_all
from raftkv_server.frontend import flow_control, send_buffer_limit
from raftkv_testing.transport import open_socket
from raftkv_testing.transport.sockets import end_sending
from raftkv_testing.waiting import wait_for

MANY = http2.CREDIT_MAX + 1
"""A flood ends with the frame that exceeds the credit. More would reset the connection, and could cost its GOAWAY."""
CALM, PROTOCOL = Code.ENHANCE_YOUR_CALM, Code.PROTOCOL_ERROR


def number(value):
    return struct.pack(">L", value)


def block(method="Watch/Watch", *more):
    return Encoder().encode(
        [(":method", "POST"), (":path", path_of(method)), ("content-type", "application/grpc"), *more]
    )


BLOCK = block()
OPEN = frame(HEADERS, END_HEADERS, 1, BLOCK)


def each_stream(count, frames_of):
    return b"".join(frames_of(2 * each + 1) for each in range(count))


FAULTS = {
    "flood of resets": (
        each_stream(MANY, lambda at: frame(HEADERS, END_HEADERS, at, BLOCK) + frame(RST_STREAM, 0, at, number(8))),
        CALM,
    ),
    "flood of streams beyond the limit": (
        each_stream(MANY + http2.STREAMS_MAX, lambda at: frame(HEADERS, END_HEADERS, at, BLOCK)),
        CALM,
    ),
    "flood of streams that the server must reset": (
        each_stream(MANY, lambda at: frame(HEADERS, END_HEADERS, at)),
        CALM,
    ),
    "flood of data after a reset": (OPEN + frame(RST_STREAM, 0, 1, number(8)) + frame(DATA, 0, 1, b"x") * MANY, CALM),
    "flood of settings": (frame(SETTINGS, 0, 0) * 100, CALM),
    "flood of pings": (frame(PING, 0, 0, bytes(8)) * MANY, CALM),
    "flood of priorities": (frame(PRIORITY, 0, 1, bytes(5)) * MANY, CALM),
    "flood of window updates": (frame(WINDOW_UPDATE, 0, 0, number(1)) * MANY, CALM),
    "flood of empty data": (OPEN + frame(DATA, 0, 1) * MANY, CALM),
    "flood of empty continuations": (frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1) * MANY, CALM),
    "flood of unknown frames": (frame(99, 0, 0) * MANY, CALM),
    "endless headers": (frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1, bytes(6_000)) * 3, CALM),
    "headers that expand": (
        frame(HEADERS, END_HEADERS, 1, block("KV/Put", ("a", "b" * 3_000)) + b"\xbe" * 9_000),
        CALM,
    ),
    "an index beyond the table": (frame(HEADERS, END_HEADERS, 1, b"\xff\x7f"), Code.COMPRESSION_ERROR),
    "a huge table": (frame(HEADERS, END_HEADERS, 1, b"\x3f\xff\xff\x7f"), Code.COMPRESSION_ERROR),
    "a large frame": (frame(DATA, 0, 1, bytes(16_385))[:100], Code.FRAME_SIZE_ERROR),
    "a short ping": (frame(PING, 0, 0, b"1"), Code.FRAME_SIZE_ERROR),
    "a short window update": (frame(WINDOW_UPDATE, 0, 0), Code.FRAME_SIZE_ERROR),
    "half a setting": (frame(SETTINGS, 0, 0, b"123"), Code.FRAME_SIZE_ERROR),
    "a tiny frame size": (frame(SETTINGS, 0, 0, b"\0\5" + number(0)), PROTOCOL),
    "a huge first window": (frame(SETTINGS, 0, 0, b"\0\4" + number(1 << 31)), Code.FLOW_CONTROL_ERROR),
    "a huge window": (frame(WINDOW_UPDATE, 0, 0, number((1 << 31) - 1)), Code.FLOW_CONTROL_ERROR),
    "a window update of 0": (frame(WINDOW_UPDATE, 0, 0, number(0)), PROTOCOL),
    "an even stream": (frame(HEADERS, END_HEADERS, 2, BLOCK), PROTOCOL),
    "data without a stream": (frame(DATA, 0, 1, b"x"), PROTOCOL),
    "a reset without a stream": (frame(RST_STREAM, 0, 0, number(8)), PROTOCOL),
    "too much padding": (OPEN + frame(DATA, PADDED, 1, b"\5x"), PROTOCOL),
    "interrupted headers": (frame(HEADERS, 0, 1, BLOCK) + frame(PING, 0, 0, bytes(8)), PROTOCOL),
    "a lone continuation": (frame(CONTINUATION, END_HEADERS, 1), PROTOCOL),
    "a push": (OPEN + frame(PUSH_PROMISE, END_HEADERS, 1, number(2)), PROTOCOL),
}


def frames_until_closed(connection):
    """Return type and payload of each frame."""
    data, found, at = read_all(connection), [], 0
    while at < len(data):
        end = at + 9 + int.from_bytes(data[at : at + 3], "big")
        found.append((data[at + 3], data[at + 9 : end]))
        at = end
    return found


@pytest.mark.parametrize("name", FAULTS)
def test_protocol_error_closes_only_its_connection(server, etcd, monkeypatch, name):
    """Another client notices nothing."""
    monkeypatch.setattr(http2, "CREDIT_PER_S", 0)
    sent, code = FAULTS[name]
    with open_socket(server.address) as connection:
        with suppress(ConnectionError):
            connection.sendall(PREFACE + sent)
        kind, payload = frames_until_closed(connection)[-1]
    assert (kind, payload[4:8]) == (GOAWAY, number(code))
    assert payload[8:]
    assert server.worker.metrics["connections_dropped_total"] == 1
    assert etcd("KV/Put", key=b"a").header.revision == 1


def test_ping_after_each_response_does_not_trigger_flood_protection(server, monkeypatch):
    """Go's client sends a ping and a window update for each answer, which must not count as a flood."""
    monkeypatch.setattr(http2, "CREDIT_PER_S", 0)
    monkeypatch.setattr(http2, "CREDIT_MAX", 200)
    etcd = server.grpc()
    for _ in range(150):
        etcd.h2.ping(b"12345678")
        etcd.h2.increment_flow_control_window(30)
        etcd("KV/Range", key=b"a")
    assert etcd.farewell is None


def test_control_frames_after_error_responses_do_not_trigger_flood_protection(serve, monkeypatch):
    """A client may follow each error with control frames, and may still be sending a request that was refused."""
    monkeypatch.setattr(http2, "CREDIT_PER_S", 0)
    monkeypatch.setattr(http2, "CREDIT_MAX", 150)
    etcd = serve(access="names").grpc()
    for size in [0] * 100 + [200_000] * 30:
        etcd.h2.ping(b"12345678")
        etcd.h2.increment_flow_control_window(30)
        with pytest.raises(Failed, match="user name is empty"):
            etcd("KV/Put", key=b"a", value=bytes(size))
    assert etcd.farewell is None


def test_tiny_frames_do_not_starve_other_clients(server, monkeypatch):
    """A request in frames of one byte is parsed over several turns of the loop, and served."""
    monkeypatch.setattr(flow_control, "TIME_SLICE_S", 0.0)
    body = framed(pb.PutRequest(key=b"a", value=bytes(20_000)))
    frames = b"".join(frame(DATA, 0, 1, bytes([byte])) for byte in body) + frame(DATA, END_STREAM, 1)
    server.keep(open_socket(server.address))
    wait_for(lambda: server.worker.connections, "the connection")

    def read_at_once():
        (connection,) = server.worker.connections
        connection.data_received(PREFACE + frame(HEADERS, END_HEADERS, 1, block("KV/Put")) + frames)
        return server.worker.bodies_bytes

    assert server.call(read_at_once) < 5_000
    wait_for(lambda: server.store.commands, "the put")


def test_partial_request_is_freed_on_disconnect(server):
    """It must not wait for the garbage collector, which a worker runs seldom."""
    with open_socket(server.address) as client:
        client.sendall(PREFACE + frame(HEADERS, END_HEADERS, 1, block("KV/Put")) + frame(DATA, 0, 1, bytes(100)))
        (exchange,) = wait_for(
            lambda: [each for each in gc.get_objects() if Exchange in type(each).__mro__ and each.body == bytes(100)],
            "its start",
        )
    wait_for(lambda: not exchange.body, "the release")


@pytest.mark.long
def test_random_frames_cause_no_exception_or_leak(server, caplog):
    """Whatever follows a real request, the server raises nothing and frees everything."""
    chance = random.Random(1)
    payloads = [b"", number(1), number(0), bytes(5), bytes(8), BLOCK, block("KV/Put"), b"\0\4" + number(3), b"\1ab"]
    payloads += [framed(pb.PutRequest(key=b"a")), framed(pb.WatchRequest(create_request={"key": b"a"}))]
    for _ in range(300):
        kinds = chance.choices(
            [DATA, HEADERS, RST_STREAM, SETTINGS, WINDOW_UPDATE, CONTINUATION], [5, 5, 1, 1, 1, 1], k=5
        )
        frames = [
            frame(
                kind, chance.choice([0, 1, 4, 4, 5, 12, 36]), chance.choice([0, 1, 1, 1, 3]), chance.choice(payloads)
            )
            for kind in kinds
        ]
        with open_socket(server.address) as connection, suppress(ConnectionError):
            connection.sendall(
                PREFACE + frame(HEADERS, END_HEADERS, 1, chance.choice(payloads[5:7])) + b"".join(frames)
            )
            end_sending(connection)
            read_all(connection)
    assert [record.message for record in caplog.records if record.levelname != "DEBUG"] == []


@pytest.mark.long
def test_requests_are_refused_while_the_worker_is_at_its_stream_limit(serve):
    """Requests beyond the worker's limit are told to retry, and succeed once other streams have ended."""
    server = serve(streams_max=2 * http2.STREAMS_MAX)
    idle = [server.keep(open_socket(server.address)) for _ in range(2)]
    for connection in idle:
        connection.sendall(
            PREFACE + each_stream(http2.STREAMS_MAX + 5, lambda at: frame(HEADERS, END_HEADERS, at, BLOCK))
        )
    wait_for(lambda: server.worker.open_count == 2 * http2.STREAMS_MAX, "the streams")
    etcd = server.grpc()
    with pytest.raises(Failed, match="8: etcdserver: too many requests"):
        etcd("KV/Put", key=b"a")
    idle[0].close()
    wait_for(lambda: len(server.worker.running) == http2.STREAMS_MAX, "the end of its streams")
    assert etcd("KV/Put", key=b"a").header.revision == 1


def test_cancelled_writes_count_towards_the_stream_limit(serve):
    """Cancelled writes count towards the limit, so a client cannot pile them up."""
    server = serve(streams_max=3)
    etcd = server.grpc()
    server.call(server.store.hold)
    puts = [etcd.stream("KV/Put").send(key=b"a", end=True) for _ in range(3)]
    wait_for(lambda: len(server.store.held) == 3, "the proposals")
    for put in puts:
        put.cancel()
    with pytest.raises(Failed, match="too many requests"):
        etcd("KV/Put", key=b"a")


def test_an_unfinished_request_times_out_and_a_quiet_watch_does_not(server, etcd):
    """On one connection, an incomplete request times out while a watch without events stays open."""
    watch = etcd.responses("Watch/Watch", create_request={"key": b"a"})
    next(watch)
    unfinished = etcd.stream("KV/Put").send(key=b"a")
    wait_for(lambda: server.worker.open_count == 2, "both streams")
    server.let_pass(3_600)
    with pytest.raises(Failed, match="not complete after 30 s"):
        next(unfinished)
    server.put(b"a")
    assert next(watch).events[0].kv.version == 1


def test_an_unfinished_message_of_a_stream_times_out(server, etcd):
    """Its memory is released. Each message has the whole time, and the largest one fits into the window."""
    watch = etcd.stream("Watch/Watch")
    message = framed(pb.WatchRequest(create_request={"key": b"a", "filters": [0] * ((2 << 20) - 20)}))
    etcd.send(watch.id, message[:10_000])
    wait_for(lambda: server.worker.bodies_bytes == 10_000, "its start")
    (exchange,) = server.worker.running
    wait_for(lambda: server.let_pass(0) or exchange._waiting_since, "the start of its time")
    first_seen_at = exchange._waiting_since
    etcd.send(watch.id, message[10_000:] + message[:300_000])
    assert next(watch).created
    wait_for(lambda: server.call(lambda: server.worker.bodies_bytes) == 300_000, "the start of the next")
    wait_for(lambda: server.let_pass(0) or exchange._waiting_since, "the start of its time")
    assert exchange._waiting_since > first_seen_at
    assert server.worker.bodies_bytes == 300_000
    wait_for(lambda: server.let_pass(31) or not server.worker.bodies_bytes, "the release")
    with pytest.raises(Failed, match="not complete after 30 s"):
        next(watch)


@pytest.mark.long
def test_fast_senders_get_backpressure_instead_of_an_error(serve):
    """While the server is busy with a stream, its window closes, no deadline runs, and little memory is held."""
    server = serve(bodies_bytes_max=4 << 20)
    etcd, count = server.grpc(), 40
    data = framed(pb.WatchRequest(create_request={"key": b"a", "filters": [0] * 100_000})) * count
    server.call(server.store.hold)
    streams = [etcd.stream("Watch/Watch").send(create_request={"key": b"a"}) for _ in range(3)]
    wait_for(lambda: server.store.held, "a wait for the store")
    while etcd.h2.remote_settings.initial_window_size == 65_535:
        etcd.read()
    sent = etcd.h2.local_flow_control_window(streams[0].id)
    for stream in streams:
        etcd.send(stream.id, data[:sent])
    wait_for(lambda: server.worker.bodies_bytes == 3 * sent, "full windows")
    server.let_pass(3_600)
    server.call(server.store.reset)
    for stream in streams:
        etcd.send(stream.id, data[sent:])
        assert all(next(stream).created for _ in range(count + 1))


def test_stream_is_closed_with_an_error_if_the_client_stops_reading(server):
    """The client gets the reason in the trailers, which flow control does not hold back."""
    etcd = server.grpc(reads=False)
    watch = etcd.responses("Watch/Watch", create_request={"key": b"a"})
    next(watch)
    server.put(b"a", value=bytes(100_000))
    answer = etcd.stream("KV/Range").send(key=b"a", end=True)
    wait_for(lambda: server.worker.unread.held_bytes > 130_000, "both answers")
    server.let_pass(31)
    with pytest.raises(Failed, match="14: raftkv: the client read nothing for 30 s"):
        next(watch)
    assert etcd.whole(answer.id).reset == CALM
    wait_for(lambda: server.in_use() == {"connections": 1}, "the release of the answers")


def test_client_that_never_reads_is_disconnected(server):
    """The server drops a client that opens its windows but never reads its socket."""
    server.put(b"a", value=bytes(1 << 20))
    wide = frame(SETTINGS, 0, 0, b"\0\4" + number(1 << 30)) + frame(WINDOW_UPDATE, 0, 0, number(1 << 30))
    ask, get = block("KV/Range"), framed(pb.RangeRequest(key=b"a"))
    asks = each_stream(30, lambda at: frame(HEADERS, END_HEADERS, at, ask) + frame(DATA, END_STREAM, at, get))
    server.keep(open_socket(server.address)).sendall(PREFACE + wide + asks)

    def is_full():
        return any(connection.output.is_full for connection in server.worker.connections)

    wait_for(lambda: server.call(is_full), "a full socket")  # any sooner, it would be closed as idle
    assert not server.worker.metrics["connections_dropped_total"]
    wait_for(lambda: server.let_pass(31) or server.worker.metrics["connections_dropped_total"], "its end")
    wait_for(lambda: not server.in_use(), "the release of the answers")


def test_a_client_that_sends_nothing_is_closed_as_idle(server):
    """The server closes a silent connection without counting it as dropped."""
    connection = server.keep(open_socket(server.address))
    wait_for(lambda: server.worker.connections, "the connection")
    server.let_pass(31)
    assert connection.recv(1) == b""
    assert not server.worker.metrics["connections_dropped_total"]


def test_client_with_the_largest_unread_backlog_is_disconnected(serve, monkeypatch):
    """A client that is only a little behind still gets its response."""
    server = serve(answers_bytes_max=4 << 20)
    monkeypatch.setattr(send_buffer_limit, "STALLED_S", 3_600.0)
    keys = [b"a", b"b", b"c", b"d", b"e"]
    for key in keys:
        server.put(key, value=random.Random(key).randbytes(1 << 20))
    modest, greedy = server.grpc(), server.grpc()
    answer = modest.stream("KV/Range").send(key=b"a", end=True)
    wait_for(lambda: server.worker.unread.held_bytes, "the first answer")
    streams = [greedy.stream("KV/Range").send(key=key, end=True) for key in keys[1:]]
    wait_for(lambda: server.worker.metrics["connections_dropped_total"], "the end of a connection")
    assert len(next(answer).kvs[0].value) == 1 << 20
    with pytest.raises(ConnectionError):
        next(streams[-1])


@pytest.mark.long
def test_large_event_for_many_watchers_disconnects_no_client(serve):
    """It is queued for all before any can read, and together they get ten times the limit."""
    server = serve(answers_bytes_max=4 << 20)
    watches = [server.grpc().responses("Watch/Watch", create_request={"key": b"a", "watch_id": n}) for n in range(40)]
    assert all(next(watch).created for watch in watches)
    value = random.Random(1).randbytes(1_000_000)
    server.put(b"a", value=value)
    assert all(next(watch).events[0].kv.value == value for watch in watches)


def test_body_memory_limit_does_not_block_small_requests(serve):
    """Small requests still succeed while incomplete large ones use up the limit on bodies."""
    server = serve(bodies_bytes_max=4 << 20)
    hoarder, etcd = server.grpc(), server.grpc()
    for _ in range(2):
        hoarder.send(hoarder.begin(path_of("KV/Put")), bytes(2 << 20))
    wait_for(lambda: server.worker.bodies_bytes == 4 << 20, "the bodies")
    with pytest.raises(Failed, match="too many requests"):
        etcd("KV/Put", key=b"a", value=bytes(10_000))
    assert etcd("KV/Put", key=b"a").header.revision == 1
    hoarder.close()
    wait_for(lambda: not server.worker.bodies_bytes, "the release of the bodies")
    assert etcd("KV/Put", key=b"a", value=bytes(10_000)).header.revision == 2


def test_unauthenticated_client_cannot_exhaust_body_memory(serve):
    """The server checks the token before it buffers a large body."""
    etcd = serve(access="names").grpc()
    stream = etcd.begin(path_of("KV/Put"))
    etcd.send(stream, bytes(10_000))
    assert etcd.whole(stream).headers["raftkv-code"] == "no_token"
