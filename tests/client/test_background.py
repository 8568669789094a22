"""The client's background work leaves no needless requests, memory or spans."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import AsyncExitStack
from contextvars import ContextVar, copy_context
from functools import partial
from unittest.mock import Mock

import pytest
from opentelemetry import trace

from raftkv_client import AsyncClient, Client, RequestError, async_handles, handles
from raftkv_client.connections import async_pool, retry_loop
from raftkv_client.connections.http_codec import NotSent
from raftkv_client.steps import keepalive
from raftkv_core import commands
from tests.client.answers import NO_LEADER
from tests.support.waiting import until

TTL_S = 600
UNUSED_URL = "127.0.0.1:1"


def make_claim(**options):
    client = Client(UNUSED_URL)
    client._operations.nodes.current.has_answered = True
    return client.lock("a", **options)._template.copy_for(None)


@pytest.mark.parametrize(
    ("results", "needs_release"),
    [([], True), ([NotSent()], False), ([NO_LEADER], False), ([ConnectionResetError(), NotSent()], True)],
)
def test_cancelled_lock_request_needs_release_only_if_it_may_have_been_applied(results, needs_release):
    """Refused connections and refused requests leave no claim."""
    claim = make_claim()
    steps = claim.acquire()
    step = next(steps)
    for result in results:
        if isinstance(step, retry_loop.Pause):
            next(steps)
        step = steps.throw(result) if isinstance(result, OSError) else steps.send(result)
    steps.close()
    assert claim.needs_release == needs_release


def test_lock_needs_release_if_a_request_had_an_unknown_outcome_and_its_retry_failed(monkeypatch):
    """A retry that cannot connect says nothing about the claim of an earlier request."""
    monkeypatch.setattr(retry_loop, "retry_window_s", lambda *_timeout, **_facts: 0.0)
    claim = make_claim()
    for failure in (ConnectionResetError(), NotSent()):
        steps = claim._enqueue(0)
        next(steps)
        with pytest.raises(RequestError):
            steps.throw(failure)
    assert claim.needs_release


def test_lock_request_cancelled_while_connecting_needs_no_clean_up(monkeypatch):
    """Neither client queues a release for a request that never had a connection."""
    release_later = Mock()
    monkeypatch.setattr(handles, "release_later", release_later)
    monkeypatch.setattr(async_handles, "release_later", release_later)
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=[KeyboardInterrupt]))

    async def main():
        async def cancel(_node):
            request.cancel()
            await asyncio.Event().wait()

        monkeypatch.setattr(async_pool, "_look_up", cancel)
        request = asyncio.create_task(AsyncClient(UNUSED_URL).lock("a").acquire())
        await request

    with pytest.raises(KeyboardInterrupt):
        Client(UNUSED_URL).lock("a").acquire()
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    release_later.assert_not_called()


def test_finished_lease_renewers_are_freed():
    """A program that computes a new `ttl` for each lock does not grow."""
    renewers = keepalive.Renewers(Mock(), lambda _renewer: Mock())
    renewers.keep("home", make_claim(ttl=TTL_S), Mock())
    for ttl in range(1, 10):
        claim = make_claim(ttl=ttl)
        renewers.keep("home", claim, Mock()).leave(claim)
    assert set(renewers._latest) == {TTL_S, 9}


def test_background_work_creates_no_spans_in_the_callers_trace(db, served, store_url, monkeypatch):
    """Views, renewals and late releases make no spans, while callbacks keep the program's other context."""
    start_thread, traced = threading.Thread.start, Mock(wraps=retry_loop.trace_attempt)
    tenant, seen = ContextVar("tenant"), []

    def start_in_context(thread):  # as free-threaded Python does
        thread.run = partial(copy_context().run, thread.run)
        start_thread(thread)

    async def main():
        tenant.set("red")
        async with AsyncClient(store_url) as client, AsyncExitStack() as stack:
            enter = stack.enter_async_context
            abandoned = db.lease(TTL_S)._template.copy_for(None)
            db._pool.run(abandoned.acquire())
            abandoned.end()
            with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 1, is_remote=False))):
                views = [stack.enter_context(db.view("k")), await enter(client.view("k"))]
                holds = [stack.enter_context(db.lease(TTL_S)), await enter(client.lease(TTL_S))]
                holds.append(await enter(client.lock("a", ttl=TTL_S)))
                assert traced.called
                traced.reset_mock()
                released = handles.release_later(abandoned)
            views[1].on_change(lambda _keys: seen.append(tenant.get()))
            for value in "12":
                views[0].wait_for(revision := db.put("k", value))
                await views[1].wait_for(revision)
            served.store.commands.clear()
            renewals = [commands.lease_keepalive([int(each.lease, 16)]) for each in holds]
            await until(lambda: released.is_set() and all(each in served.store.commands for each in renewals))

    monkeypatch.setattr(threading.Thread, "start", start_in_context)
    monkeypatch.setattr(retry_loop, "trace_attempt", traced)
    monkeypatch.setattr(keepalive, "RENEWALS", 10_000)
    asyncio.run(main())
    traced.assert_not_called()
    assert set(seen) == {"red"}
