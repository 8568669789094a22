"""HTTP/2 as correct clients use it, with h2 checking every frame of the server."""

import random

import h2.settings
import pytest
from raftkv_transport_etcd.connections import header_blocks
from raftkv_transport_etcd.generated import etcd_pb2 as pb

from plugins.transport_etcd.tests.clients import Failed, framed, path_of
from raftkv_testing.waiting import wait_for

Setting = h2.settings.SettingCodes


@pytest.mark.parametrize("window", [1, 1_000, 1 << 30])
def test_responses_respect_flow_control_windows(server, etcd, window):
    """Several large answers share the connection, and each arrives whole."""
    value = random.Random(window).randbytes(200 * min(window, 1_000))
    server.put(b"a", value=value)
    etcd.h2.update_settings({Setting.INITIAL_WINDOW_SIZE: window})
    etcd("KV/Range", key=b"none")
    streams = [etcd.stream("KV/Range").send(key=b"a", end=True) for _ in range(3)]
    assert [next(stream).kvs[0].value for stream in streams] == [value] * 3


@pytest.mark.parametrize("window", [65_535, 1 << 20])
def test_responses_at_frame_and_window_boundaries_arrive_whole(server, etcd, window):
    """Each length is sent alone, and to several streams at once, whose ends may share a write."""
    etcd.h2.update_settings({Setting.INITIAL_WINDOW_SIZE: window})
    etcd.h2.increment_flow_control_window(window)
    server.put(b"a")
    for length in (16_384, 16_385, 32_768, 65_535, 65_536, 65_537):
        response = etcd("KV/Range", key=b"a")
        response.kvs[0].value = random.Random(length).randbytes(length)
        while excess := len(framed(response)) - length:
            response.kvs[0].value = value = response.kvs[0].value[: -min(excess, 8)]
        server.put(b"a", value=value)
        for count in (1, 3):
            streams = [etcd.stream("KV/Range").send(key=b"a", end=True) for _ in range(count)]
            assert [len(etcd.whole(stream.id).body) for stream in streams] == [length] * count
            assert [each.kvs[0].value for stream in streams for each in stream] == [value] * count


def test_initial_window_setting_applies_to_open_streams(server, etcd):
    """A change of the initial window applies to streams that are open."""
    server.put(b"a")
    etcd.h2.update_settings({Setting.INITIAL_WINDOW_SIZE: 0})
    stream = etcd.stream("KV/Range").send(key=b"a", end=True)
    while not stream.answer.headers:
        etcd.read()
    assert not stream.answer.body
    etcd.h2.update_settings({Setting.INITIAL_WINDOW_SIZE: 1_000})
    etcd.flush()
    assert next(stream).count == 1


def test_fragmented_request_is_parsed(server, etcd):
    """The server reads a request byte by byte, with padding, a priority, continued headers and trailers."""
    pseudo = [(":method", "POST"), (":scheme", "http"), (":path", path_of("KV/Put")), (":authority", "x")]
    etcd.h2.max_outbound_frame_size = 20
    etcd.h2.send_headers(1, [*pseudo, ("content-type", "application/grpc"), ("other", "x" * 50)])
    etcd.h2.prioritize(1, weight=3)
    for byte in framed(pb.PutRequest(key=b"a", value=b"1")):
        etcd.h2.send_data(1, bytes([byte]), pad_length=7)
    etcd.h2.send_headers(1, [("last", "word")], end_stream=True)
    for byte in etcd.h2.data_to_send():
        etcd.socket.sendall(bytes([byte]))
    assert etcd.whole(1).headers["grpc-status"] == "0"
    assert server.store.value(b"a") == b"1"


def test_flow_control_window_is_replenished_as_data_is_read(etcd):
    """The server opens the windows of stream and connection again as it reads."""
    stream = etcd.stream("Watch/Watch")
    for number in range(20):
        stream.send(create_request={"key": b"a", "range_end": b"b" * (1 << 20)})
        assert next(stream).watch_id == number


@pytest.mark.parametrize("huffman", [True, False])
def test_repeated_headers_are_decoded_once(serve, tmp_path, monkeypatch, huffman):
    """A different timeout still hits the cache of header blocks, and a different token does not."""
    (tmp_path / "tokens").write_text("secret")
    etcd = serve(token_file=str(tmp_path / "tokens")).grpc(token="secret")
    encode, decode, decoded = etcd.h2.encoder.encode, header_blocks.HeaderBlocks._decode_hpack, []
    etcd.h2.encoder.encode = lambda headers: encode(headers, huffman=huffman)
    monkeypatch.setattr(header_blocks.HeaderBlocks, "_decode_hpack", lambda *both: decoded.append(1) or decode(*both))

    def put(timeout):
        return next(etcd.stream("KV/Put", ("grpc-timeout", timeout), ("after", "it")).send(key=b"a", end=True))

    for timeout in ("1S", "2S", "3S"):  # the client learns that there is no table, says so, and repeats itself
        put(timeout)
    decoded.clear()
    assert [put(timeout).header.revision for timeout in ("4999876u", "5S", "10m")] == [4, 5, 6]
    assert not decoded
    etcd.token = "secreT"
    with pytest.raises(Failed, match="invalid auth token"):
        put("5S")


def test_client_without_a_dynamic_header_table_is_served(etcd):
    """The server's header blocks do not use the dynamic table."""
    etcd.h2.update_settings({Setting.HEADER_TABLE_SIZE: 0})
    assert [etcd("KV/Put", key=b"a").header.revision for _ in range(2)] == [1, 2]


def test_cancelled_read_is_aborted_but_cancelled_write_is_still_applied(server, etcd):
    """Whether a write that was sent is applied must not depend on when its client left."""
    server.put(b"a")
    server.call(server.store.hold)
    streams = [etcd.stream(method).send(key=b"b", end=True) for method in ("KV/Range", "KV/Put")]
    wait_for(lambda: len(server.store.held) == 2, "both calls")
    for stream in streams:
        stream.cancel()
    wait_for(lambda: server.in_use() == {"connections": 1, "running": 1}, "the end of the read")
    server.call(server.store.release)
    wait_for(lambda: server.store.value(b"b") == b"", "the write")


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        (b"", 3, "malformed"),
        (b"\0\0\0\0\x05abc", 3, "malformed"),
        (framed(pb.PutRequest(key=b"a")) * 2, 3, "malformed"),
        (b"\0\0\0\0\x01\xff", 3, "malformed"),
        (b"\1\0\0\0\x01\0", 12, "unimplemented"),
    ],
    ids=["no message", "half a message", "two messages", "not protobuf", "compressed"],
)
def test_malformed_grpc_message_fails_only_its_own_call(server, etcd, body, status, code):
    """The client gets the reason, and nothing is proposed."""
    stream = etcd.begin(path_of("KV/Put"))
    etcd.send(stream, body, end=True)
    said = etcd.whole(stream).headers
    assert (int(said["grpc-status"]), said["raftkv-code"], server.store.commands) == (status, code, [])
    assert etcd("KV/Put", key=b"a").header.revision == 1


@pytest.mark.parametrize(
    ("body", "code"),
    [(b"\0\0\0\0\x05abc", "malformed"), (b"\0\xff\0\0\0", "command_too_large")],
    ids=["half", "huge"],
)
def test_malformed_grpc_message_closes_a_stream_with_an_error(etcd, body, code):
    """The client gets an error instead of a normal end of the stream."""
    stream = etcd.begin(path_of("Watch/Watch"))
    etcd.send(stream, body, end=True)
    assert etcd.whole(stream).headers["raftkv-code"] == code


@pytest.mark.parametrize(
    ("method", "remedy"),
    [
        ("Cluster/MemberAdd", "raftkv members"),
        ("Auth/AuthDisable", "access"),
        ("Maintenance/Downgrade", "raftkv restore"),
        ("KV/Nothing", "unknown service or method"),
    ],
)
def test_unsupported_method_error_suggests_a_fix(etcd, method, remedy):
    """The server refuses an unsupported method without waiting for its request."""
    said = etcd.whole(etcd.begin(path_of(method))).headers
    assert said["grpc-status"] == "12"
    assert remedy in said["grpc-message"]


def test_shutdown_closes_streams_with_unavailable(server, etcd):
    """Streams end with Unavailable, and with a text that lets Go's client resume its watches."""
    watch = etcd.responses("Watch/Watch", create_request={"key": b"a"})
    next(watch)
    server.host.stop(10.0)
    with pytest.raises(Failed, match="14: raftkv: the node is stopping"):
        next(watch)
    assert (etcd.farewell.error_code, etcd.farewell.last_stream_id) == (0, watch.id)
