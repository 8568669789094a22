"""Large answers and events are encoded once and in steps, so that other clients are served in between."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import msgpack
import pytest
from raftkv_transport_http_falcon.api.messages import large_responses, server_sent_events
from raftkv_transport_http_falcon.api.messages.request_bodies import decode_json, decode_msgpack
from raftkv_transport_http_falcon.api.messages.responses import change_row

from plugins.transport_http_falcon.tests.event_streams import watching
from raftkv_core.interfaces.transport import Change, ChangesPage
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX, LONG_KEY_BYTES_MAX
from raftkv_core.values import Record
from raftkv_server.reads import pacing

GETS = b'{"then": [{"op": "get", "key": "a", "end": "z"}, {"op": "get", "key": "none"}]}'


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
@pytest.mark.parametrize(
    ("path", "body"), [("/v1/kv", None), ("/v1/changes?after=0&previous=true", None), ("/v1/txn", GETS)]
)
def test_response_body_is_the_same_with_and_without_chunked_encoding(
    served: Any, monkeypatch: pytest.MonkeyPatch, path: str, body: bytes | None, accept: str
) -> None:
    """It has a Content-Length if it fits into one part, and is chunked otherwise."""
    served.call(lambda: served.store.set_up(a=b"\0" * 100, b=b"\xff" * 100, c=b""))

    def ask() -> tuple[bytes, str, bool]:
        headers = {"Accept": accept, "Content-Type": "application/json"}
        answer = served.request("POST" if body else "GET", path, body, headers)
        return answer.body, answer.headers["content-type"], "content-length" in answer.headers

    small = ask()
    monkeypatch.setattr(pacing, "_SMALL_BYTES", 0)
    assert ask() == small
    monkeypatch.setattr(large_responses, "PART_BYTES", 50)
    assert ask() == (small[0], accept, False)


def test_events_of_a_large_revision_are_encoded_once_without_blocking_the_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The revision is too large for the cache, and one of its watchers disconnects meanwhile."""
    page = ChangesPage([Change(7, sub, b"key%d" % sub, None, None) for sub in range(10_000)], 7)
    turns: list[int] = [0]
    encoded: Counter[int] = Counter()

    def counted(change: Change, **options: Any) -> dict[str, Any]:
        encoded[turns[0]] += 1
        return change_row(change, **options)

    async def work() -> list[Any]:
        shared = server_sent_events.Events()
        leaving, *watchers = (asyncio.ensure_future(shared.of(page, with_previous=False)) for _ in range(4))
        while not all(each.done() for each in watchers):
            await asyncio.sleep(0)
            leaving.cancel()
            turns[0] += 1
        return [b"".join(each.result()) for each in watchers]

    monkeypatch.setattr(server_sent_events, "change_row", counted)
    monkeypatch.setattr(server_sent_events, "CACHE_BYTES_MAX", 1_000)
    for body in asyncio.run(work()):
        assert (body.count(b"event: delete\n"), body.count(b"id: 7\n")) == (10_000, 1)
    assert encoded.total() == 10_000
    assert max(encoded.values()) < 2_000


def test_largest_event_is_cached_for_the_next_watcher() -> None:
    """Each would otherwise encode it again."""
    record = Record(1, 1, 1, 0, b"\1" * LARGE_VALUE_BYTES_MAX)
    page = ChangesPage([Change(2, 0, b"\1" * LONG_KEY_BYTES_MAX, record, record)], 2)

    async def work() -> None:
        shared = server_sent_events.Events()
        first = await shared.of(page, with_previous=True)
        assert sum(map(len, first)) > 12 * LARGE_VALUE_BYTES_MAX
        is_kept = await shared.of(page, with_previous=True) is first
        assert is_kept

    asyncio.run(work())


@pytest.mark.parametrize("count", [8, pytest.param(150, marks=pytest.mark.long)])
def test_a_large_event_reaches_all_its_watchers(
    serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    """Each gets it in its own turn of the event loop. Together they may get more than `answers_bytes_max`."""
    served, pause, turns = serve(), server_sent_events.Events.pause, []

    async def noted(self: server_sent_events.Events) -> None:
        await pause(self)
        turns.append(None)
        turn = len(turns)
        await asyncio.sleep(0)
        assert len(turns) == turn

    monkeypatch.setattr(server_sent_events.Events, "pause", noted)
    with ExitStack() as stack:
        streams = [stack.enter_context(watching(served, "/v1/watch")) for _ in range(count)]
        served.request("PUT", "/v1/kv/a", b"v" * 1_000_000)
        assert [len(stream.event()[1]["value"]) for stream in streams] == [1_000_000] * count
    assert len(turns) >= count


@pytest.mark.parametrize(
    "document",
    [[0] * 300_000, [""] * 300_000, [dict.fromkeys(map(str, range(1_000)), 0)] * 60],
    ids=["numbers", "strings", "fields"],
)
def test_document_with_too_many_elements_is_refused(document: Any) -> None:
    """Decoding them would occupy the worker, and no request needs them. A string may contain any characters."""
    with pytest.raises(ValueError, match="send it in parts"):
        decode_json(json.dumps(document).encode())
    with pytest.raises(ValueError, match="send it in parts"):
        decode_msgpack(msgpack.packb(document))
    text = json.dumps(document)
    assert decode_json(json.dumps([text]).encode()) == [text]
