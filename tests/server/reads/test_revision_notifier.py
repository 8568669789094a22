"""Notifications of new revisions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftkv_core.errors import Unavailable
from raftkv_server.reads.revision_notifier import LINGER_S, RevisionNotifier

Virtual = Callable[[Any], Any]


async def ticks() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


def test_wait_completes_when_its_revision_is_visible(virtual: Virtual) -> None:
    """Waits for lower revisions end with it, waits for higher ones go on."""

    async def work() -> None:
        news = RevisionNotifier(4)
        await news.reached(3)
        waits = {revision: asyncio.ensure_future(news.reached(revision)) for revision in (5, 6, 7)}
        await ticks()
        news.announce(6)
        await ticks()
        assert [revision for revision, wait in waits.items() if wait.done()] == [5, 6]
        waits[7].cancel()

    virtual(work())


def test_listeners_are_notified_only_of_new_revisions(virtual: Virtual) -> None:
    """A repeated revision is not announced, and nothing is after unsubscribing."""

    async def work() -> None:
        news = RevisionNotifier(0)
        heard: list[int] = []
        stop = news.subscribe(heard.append)
        for revision in (1, 1, 2):
            news.announce(revision)
        stop()
        news.announce(3)
        assert heard == [1, 2]

    virtual(work())


def test_notifier_reports_whether_it_has_listeners(virtual: Virtual) -> None:
    """The committer hurries only while there is a listener, and for a moment after the last one has left."""

    async def work() -> None:
        told: list[bool] = []
        news = RevisionNotifier(0, on_watched=told.append)
        stop = news.subscribe(lambda _revision: None)
        wait = asyncio.ensure_future(news.reached(9))
        await ticks()
        stop()
        assert told == [True]
        wait.cancel()
        await ticks()
        assert told == [True]
        await asyncio.sleep(LINGER_S + 0.1)
        assert told == [True, False]

    virtual(work())


def test_notifier_stays_in_the_watched_state_between_consecutive_waits(virtual: Virtual) -> None:
    """A watcher does not count as gone between two waits."""

    async def work() -> None:
        told: list[bool] = []
        news = RevisionNotifier(0, on_watched=told.append)
        for revision in range(1, 6):
            wait = asyncio.ensure_future(news.reached(revision))
            await ticks()
            news.announce(revision)
            await wait
            await asyncio.sleep(LINGER_S / 2)
        assert told == [True]

    virtual(work())


def test_close_fails_pending_waits(virtual: Virtual) -> None:
    """A wait for a revision that can no longer come raises an error."""

    async def work() -> None:
        news = RevisionNotifier(0)
        wait = asyncio.ensure_future(news.reached(1))
        await ticks()
        news.fail(Unavailable("stopping"))
        with pytest.raises(Unavailable):
            await wait

    virtual(work())
