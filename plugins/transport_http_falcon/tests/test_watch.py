"""`/v1/watch` and `/v1/changes`: every change once, in order, from any revision on."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from pathlib import Path
from random import Random
from socket import SO_RCVBUF, SO_SNDBUF, SOL_SOCKET
from typing import Any

import pytest
from raftkv_transport_http_falcon.api.messages import server_sent_events
from raftkv_transport_http_falcon.api.messages.responses import change_row

from plugins.transport_http_falcon.tests.bad_requests import BAD_EVENT_IDS
from plugins.transport_http_falcon.tests.conftest import read_all
from plugins.transport_http_falcon.tests.event_streams import watching
from raftkv_core import commands
from raftkv_core.errors import Compacted, Unavailable
from raftkv_core.interfaces.transport import Change, ChangesPage
from raftkv_server.auth.token_files import TokenFile
from raftkv_server.fsm.storage import reads
from raftkv_testing.waiting import wait_for


def test_watch_streams_puts_and_deletes_under_its_prefix(served: Any) -> None:
    """The watch reports puts and deletes below its prefix, with values and revisions."""
    with watching(served, "/v1/watch?prefix=a") as stream:
        assert b"content-type: text/event-stream\r\n" in stream.head
        assert b"x-accel-buffering: no\r\n" in stream.head  # else nginx keeps the events until it has 4 KiB
        served.request("PUT", "/v1/kv/a", b"1")
        served.request("PUT", "/v1/kv/b", b"2")
        served.request("DELETE", "/v1/kv/a")
        assert stream.event() == (
            "put",
            {
                "type": "put",
                "revision": 1,
                "key": "a",
                "value": "1",
                "create_revision": 1,
                "mod_revision": 1,
                "version": 1,
            },
        )
        assert stream.event() == ("delete", {"type": "delete", "revision": 3, "key": "a"})
        assert stream.last_event_id == "3"


def test_a_watch_resumes_without_gap_or_repetition(served: Any) -> None:
    """`after` or Last-Event-ID sets the start. The header wins, because an EventSource repeats its URL."""
    served.call(lambda: served.store.set_up(a=b"1", b=b"2", c=b"3"))
    with watching(served, "/v1/watch?after=1") as stream:
        assert [stream.event()[1]["key"] for _ in range(2)] == ["b", "c"]
    with watching(served, "/v1/watch?after=0", "Last-Event-ID: 2\r\n") as stream:
        assert stream.event()[1]["key"] == "c"


@pytest.mark.parametrize("last", BAD_EVENT_IDS)
def test_invalid_last_event_id_is_refused(served: Any, last: bytes) -> None:
    """Starting anywhere else would lose changes silently."""
    head = b"GET /v1/watch?after=0 HTTP/1.1\r\nHost: 127.0.0.1\r\nLast-Event-ID: " + last + b"\r\n\r\n"
    answer = served.raw(head)
    assert answer.startswith(b"HTTP/1.1 400")
    assert b'"code":"bad_last_event_id"' in answer


def test_only_the_last_event_of_a_transaction_has_an_id(served: Any) -> None:
    """Only its last change has an id."""
    operations = [commands.op_put(key, b"x") for key in (b"a", b"b", b"c")]
    served.call(lambda: served.store.apply(commands.txn([], operations)))
    with watching(served, "/v1/watch?after=0") as stream:
        blocks = [stream.block() for _ in range(4)][1:]
    assert [("id" in block, json.loads(block["data"])["key"]) for block in blocks] == [
        (False, "a"),
        (False, "b"),
        (True, "c"),
    ]


def test_watch_with_the_previous_parameter_includes_the_old_value(served: Any) -> None:
    """`previous` adds the replaced or removed row."""
    served.request("PUT", "/v1/kv/a", b"old")
    with watching(served, "/v1/watch?after=1&previous") as stream:
        served.request("PUT", "/v1/kv/a", b"new")
        served.request("DELETE", "/v1/kv/a")
        assert stream.event()[1]["previous"]["value"] == "old"
        assert stream.event()[1]["previous"]["value"] == "new"


def test_event_is_encoded_once_for_all_watchers(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Further clients only cost a copy."""
    encoded: list[bytes] = []

    def counted(change: Change, **options: Any) -> dict[str, Any]:
        encoded.append(change.key)
        return change_row(change, **options)

    monkeypatch.setattr(server_sent_events, "change_row", counted)
    with ExitStack() as stack:
        streams = [stack.enter_context(watching(served, "/v1/watch?prefix=a")) for _ in range(5)]
        served.request("PUT", "/v1/kv/a", b"1")
        assert [stream.event()[1]["value"] for stream in streams] == ["1"] * 5
    assert encoded == [b"a"]


def test_idle_watch_gets_progress_events(serve: Callable[..., Any]) -> None:
    """Periodic empty events move the point to resume past changes of other keys."""
    served = serve(heartbeat_s=0.05)
    with watching(served, "/v1/watch?prefix=a") as stream:
        assert stream.block() == {"retry": "1000"}
        assert stream.block() == {"id": "0"}
        served.request("PUT", "/v1/kv/b", b"1")
        while stream.last_event_id != "1":
            assert set(stream.block()) == {"id"}


def test_progress_events_continue_while_other_keys_change(serve: Callable[..., Any]) -> None:
    """This also works during frequent changes of other keys, and detects disconnected clients."""
    served = serve(heartbeat_s=0.5)

    async def busy(after: int, **_range: Any) -> AsyncIterator[ChangesPage]:
        while True:
            await asyncio.sleep(0.01)
            after += 1
            yield ChangesPage([], after)

    served.store.watch = busy
    with watching(served, "/v1/watch?prefix=a") as stream:
        assert stream.block() == {"retry": "1000"}
        while int(stream.last_event_id or 0) == 0:
            assert set(stream.block()) == {"id"}


def test_changes_page_is_not_empty_if_a_match_follows_many_unrelated_changes(
    served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A page is only empty at the end, although a read covers a part of the history."""
    monkeypatch.setattr(reads, "_EXAMINED_MAX", 3)
    served.call(lambda: served.store.set_up(**{f"b{number}": b"" for number in range(10)}, a=b"1", c=b"2"))
    page = served.get("/v1/changes?after=0&prefix=a&limit=3").json()
    assert [change["revision"] for change in page["changes"]] == [11]
    assert served.get(f"/v1/changes?after={page['revision']}&prefix=a").json() == {"revision": 12, "changes": []}


def test_compacted_revision_gets_410(served: Any) -> None:
    """A client learns that changes are no longer kept."""
    served.call(lambda: served.store.set_up(a=b"1", b=b"2", c=b"3"))
    served.call(lambda: served.store.compact(2))
    served.get("/v1/watch?after=1").assert_problem(410, "compacted")
    served.get("/v1/changes?after=1").assert_problem(410, "compacted")
    assert [change["key"] for change in served.get("/v1/changes?after=2").json()["changes"]] == ["c"]


def test_future_revision_is_refused(served: Any) -> None:
    """It is a mistake, or from another store, and the client would wait forever."""
    served.call(lambda: served.store.set_up(a=b"1", b=b"2"))
    for path in ("watch?after=3", "changes?after=3", "changes?after=3&wait_s=60"):
        problem = served.get(f"/v1/{path}").assert_problem(400, "future_revision")
        assert problem["detail"].startswith("revision 3 is in the future; the store is at 2. Read the keys again")
    assert served.get("/v1/changes?after=2").json() == {"revision": 2, "changes": []}


@pytest.mark.parametrize("cluster", ["is ahead", "cannot be asked"])
def test_watch_on_a_lagging_node_waits_for_its_revision(
    served: Any, monkeypatch: pytest.MonkeyPatch, cluster: str
) -> None:
    """A watch that resumes on a node without the revision gets only the changes after it."""
    read = served.store.range

    async def as_cluster(*arguments: Any, level: str = "linearizable", **options: Any) -> Any:
        page = await read(*arguments, level=level, **options)
        if level == "stale":
            return page
        if cluster == "cannot be asked":
            raise Unavailable("no quorum")
        return page._replace(info=page.info._replace(revision=2))

    monkeypatch.setattr(served.store, "range", as_cluster)
    with watching(served, "/v1/watch?after=2") as stream:
        assert stream.head.startswith(b"HTTP/1.1 200")
        served.call(lambda: served.store.set_up(a=b"1", b=b"2", c=b"3"))
        assert stream.event()[1]["key"] == "c"


def test_eventsource_client_gets_a_temporary_failure_as_an_error_event_with_status_200(served: Any) -> None:
    """An EventSource stops for good at any status but 200, so an event reports the temporary failure."""
    served.store.error = Unavailable("no leader")
    answer = served.get("/v1/watch", Accept="text/event-stream")
    assert (answer.status, answer.headers["content-type"]) == (200, "text/event-stream")
    retry, event = answer.body.decode().split("\n\n")[:2]
    assert retry == "retry: 1000"
    name, _, data = event.partition("\ndata: ")
    assert (name, json.loads(data)["status"]) == ("event: error", 503)
    served.get("/v1/watch").assert_problem(503, "unavailable")


def test_watch_that_falls_behind_gets_an_error_event(served: Any) -> None:
    """The stream ends with an `error` event with the problem, never with a silent gap."""
    with watching(served, "/v1/watch") as stream:
        served.request("PUT", "/v1/kv/a", b"1")
        assert stream.event()[0] == "put"
        served.store.error = Compacted("gone")
        served.call(lambda: served.store.apply(commands.put(b"b", b"2")))
        name, problem = stream.event()
        assert (name, problem["status"], problem["code"]) == ("error", 410, "compacted")
        with pytest.raises(EOFError):
            stream.block()


def test_revoked_token_closes_its_watches(
    serve: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watch ends before the next event."""
    monkeypatch.setattr(TokenFile, "CHECK_INTERVAL_S", 0.0)
    file = tmp_path / "tokens"
    file.write_text("one\nother")
    served = serve(token_file=str(file), heartbeat_s=0.05)
    with watching(served, "/v1/watch", "Authorization: Bearer one\r\n") as stream:
        stream.block()
        file.write_text("other")
        name, problem = stream.event()
        assert (name, problem["code"]) == ("error", "unauthorized")
        with pytest.raises(EOFError):
            stream.block()


def test_disconnect_cancels_the_watch_task(served: Any) -> None:
    """Its task ends at once, even without changes."""
    for _ in range(3):
        with watching(served, "/v1/watch"):
            pass
    wait_for(lambda: served.call(lambda: not served.state.connections and not served.state.tasks), "the end")


def test_watcher_that_never_reads_is_disconnected(serve: Callable[..., Any]) -> None:
    """Events for it do not pile up in memory."""
    served = serve(write_timeout_s=0.3)
    with served.connect() as connection:
        connection.setsockopt(SOL_SOCKET, SO_RCVBUF, 4_096)
        connection.sendall(b"GET /v1/watch?after=0 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        for _ in range(20):
            served.request("PUT", "/v1/kv/a", b"v" * 1_000_000)
        wait_for(lambda: served.connections() == 0, "the cut")
    assert served.get("/livez").status == 200


def test_stalled_watchers_share_one_buffer_limit(serve: Callable[..., Any]) -> None:
    """Of eight different events, four fit. The clients of the others are disconnected, and one that reads stays."""
    served = serve(answers_bytes_max=4 << 20)
    for number in range(8):
        served.request("PUT", f"/v1/kv/a{number}", Random(number).randbytes(500_000).hex().encode())
    with ExitStack() as stack, watching(served, "/v1/watch?after=0") as stream:
        assert [stream.event()[1]["key"] for _ in range(8)] == [f"a{number}" for number in range(8)]
        idle = [stack.enter_context(served.connect()) for _ in range(8)]

        def are_open() -> bool:
            """A connection that is still opening would keep its large buffer, which takes a whole event."""
            peers = {each.transport.get_extra_info("peername") for each in served.state.connections}
            return len(peers) == 9 and peers >= {each.getsockname() for each in idle}

        wait_for(lambda: served.call(are_open), "the connections")
        for connection in served.state.connections:
            connection.transport.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_SNDBUF, 4_096)
        for number, connection in enumerate(idle):
            connection.setsockopt(SOL_SOCKET, SO_RCVBUF, 4_096)
            connection.sendall(b"GET /v1/watch?after=0&prefix=a%d HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % number)
        wait_for(lambda: served.connections() <= 5, "the limit")
        served.request("PUT", "/v1/kv/b", b"")
        assert stream.event()[1]["key"] == "b"
        assert served.call(lambda: len(served.state.unread.behind)) == 4


def test_large_event_reaches_all_watchers_despite_the_shared_buffer_limit(serve: Callable[..., Any]) -> None:
    """It is queued for all before any can read, and together they get several times the limit."""
    served = serve(answers_bytes_max=4 << 20)
    value = Random(1).randbytes(500_000).hex()
    with ExitStack() as stack:
        streams = [stack.enter_context(watching(served, "/v1/watch?after=0")) for _ in range(20)]
        for connection in served.state.connections:  # as on a real network, the kernel takes little at once
            connection.transport.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_SNDBUF, 64 << 10)
        served.request("PUT", "/v1/kv/a", value.encode())
        assert all(stream.event()[1]["value"] == value for stream in streams)


def test_shutdown_closes_watches(served: Any) -> None:
    """A stop does not wait for watching clients."""
    with watching(served, "/v1/watch") as stream:
        stream.block()
        served.close()
        with pytest.raises((EOFError, ConnectionError, ValueError)):
            stream.drain()


def test_shutdown_aborts_long_polls_with_a_retryable_error(served: Any) -> None:
    """The client is told to ask again. A stop that waited for it would stall the hand-over of a `file:` store."""
    with served.connect() as connection:
        connection.sendall(b"GET /v1/changes?after=0&wait_s=60 HTTP/1.1\r\nhost: localhost\r\n\r\n")
        wait_for(lambda: served.store.asked, "the request")
        served.close()
        assert read_all(connection).startswith(b"HTTP/1.1 503 ")


class TestChanges:
    """One page at a time, for scripts."""

    def test_changes_are_paged_by_revision(self, served: Any) -> None:
        """Read pages, each after the revision of the previous one, until one is empty."""
        served.call(lambda: served.store.set_up(a=b"1", b=b"2", c=b"3"))
        page = served.get("/v1/changes?after=0&limit=2").json()
        assert ([change["key"] for change in page["changes"]], page["revision"]) == (["a", "b"], 2)
        page = served.get("/v1/changes?after=2").json()
        assert ([change["key"] for change in page["changes"]], page["revision"]) == (["c"], 3)
        assert served.get("/v1/changes?after=3").json() == {"revision": 3, "changes": []}
        assert served.get("/v1/changes").json() == {"revision": 3, "changes": []}

    def test_long_poll_returns_when_a_matching_key_changes_or_the_timeout_expires(self, served: Any) -> None:
        """`wait_s` answers as soon as there is a change, or when the time is over."""
        assert served.get("/v1/changes?after=0&wait_s=0.05").json() == {"revision": 0, "changes": []}
        served.loop.call_soon_threadsafe(served.loop.call_later, 0.1, lambda: served.store.set_up(b=b"1", a=b"2"))
        page = served.get("/v1/changes?after=0&wait_s=20&prefix=a").json()
        assert [change["key"] for change in page["changes"]] == ["a"]

    def test_long_poll_respects_the_limit(self, served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        """A watch may bring many changes at once. The page still ends with a whole revision."""

        async def watch(_after: int, **_options: Any) -> AsyncIterator[ChangesPage]:
            yield ChangesPage([Change(*place, b"a", None, None) for place in ((1, 0), (2, 0), (2, 1), (3, 0))], 4)

        monkeypatch.setattr(type(served.store), "watch", staticmethod(watch))
        for limit, expected in (1, (1, 1)), (2, (3, 2)), (4, (4, 4)):
            page = served.get(f"/v1/changes?after=0&wait_s=20&limit={limit}").json()
            assert (len(page["changes"]), page["revision"]) == expected

    def test_changes_request_waits_for_storage_to_catch_up_unless_it_is_a_long_poll(
        self, served: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The page must include events that watchers already got. A long poll continues with a watch instead."""
        served.call(lambda: served.store.set_up(a=b"1"))
        read, asked = type(served.store).changes, []

        async def changes(store: Any, after: int, **options: Any) -> Any:
            asked.append(options["is_early"])
            return await read(store, after, **options)

        monkeypatch.setattr(type(served.store), "changes", changes)
        assert all(served.get(f"/v1/changes?after=0{wait}").json()["changes"] for wait in ("", "&wait_s=5"))
        assert asked == [False, True]

    @pytest.mark.parametrize("query", ["after=x", "after=-1", "limit=0", "limit=1001", "wait_s=61", "since=1"])
    def test_invalid_parameters_get_400(self, served: Any, query: str) -> None:
        """Wrong parameters are answered 400."""
        assert served.get(f"/v1/changes?{query}").status == 400
