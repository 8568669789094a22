"""A view shows only states that the store had, and says how old it may be. `test_view_faults.py` uses real nodes."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import Queue
from typing import Any

import pytest

from raftkv_client import AsyncClient, Client, Compacted, Forbidden, Unavailable
from raftkv_client import transactions as t
from raftkv_client.connections.blocking_pool import BlockingPool
from raftkv_client.connections.retry_loop import clock
from raftkv_client.steps import pagination, view_sync
from raftkv_client.steps.view_sync import Follower
from raftkv_core import errors
from raftkv_core.values import Standing
from raftkv_testing.deployment import DEADLINE_S, wait_for


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view_sync, "ANSWER_S", DEADLINE_S)


@contextmanager
def stepped(db: Client, decode: Callable[[bytes], Any] = bytes.decode) -> Iterator[tuple[Follower[Any], Any]]:
    """Yield a follower of `f/`, and a function that advances it once and returns its keys. It needs `served`,
    which shows a write within one such step."""
    follower, pool = Follower(db._operations, "f/", decode, 0.01), BlockingPool()

    def advance() -> dict[str, Any]:
        pool.run(follower.advance(), lambda _seconds: None)
        return dict(follower.state.snapshot)

    try:
        pool.run(follower.begin())
        yield follower, advance
    finally:
        pool.close()


def test_view_is_a_read_only_mapping_that_reflects_changes_under_its_prefix(db: Client, served: Any) -> None:
    """It shows one's own writes after `wait_for`, cannot be changed, and can be read without the store."""
    db.put_many({"f/a": "1", "f/b": "[2]", b"f/\xff": "null", "g": "4"})
    with db.view("f/", decode=json.loads) as flags:
        before = flags.snapshot()
        assert flags == {"a": 1, "b": [2], "\udcff": None}
        flags.wait_for(db.put("f/c", json=True))
        flags.wait_for(revision := db.delete("f/a", return_revision=True))
        assert (flags.get("a", "none"), "c" in flags, flags.revision, flags.connected) == (
            "none",
            True,
            revision,
            True,
        )
        with pytest.raises(TypeError):
            flags["a"] = 1
    served.close()
    assert (flags["c"], flags.connected, before["a"], before.revision) == (True, False, 1, 1)
    with pytest.raises(RuntimeError, match="closed"):
        flags.wait_for(revision + 1)


def test_view_wait_for_without_a_revision_waits_for_the_latest_write(db: Client) -> None:
    """That serves writes that return none. A revision that never comes ends at the timeout, and a bool at once."""
    with db.view("f/", interval=0.01) as flags:
        db.add("f/a", 5)
        flags.wait_for()
        assert flags == {"a": "5"}
        flags.wait_for(db.put("elsewhere", "1"))
        with pytest.raises(Unavailable, match="still at revision 2"):
            flags.wait_for(3, timeout=0.01)
        with pytest.raises(TypeError, match="return_revision"):
            flags.wait_for(db.delete("f/a"))


def test_invalid_arguments_or_unreachable_address_raise_immediately(db: Client, served: Any) -> None:
    """No view is made that could never have data."""
    with pytest.raises(TypeError, match="decode"):
        db.view(decode="json")
    with pytest.raises(ValueError, match="interval"):
        db.view(interval=0)
    with db.view() as flags, pytest.raises(TypeError, match="AsyncClient"):
        flags.on_change(asyncio.sleep)
    with pytest.raises(RuntimeError, match="closed"), flags:
        pass
    served.close()
    with pytest.raises(Unavailable, match="nothing answers"):
        Client(f"127.0.0.1:{served.port}", timeout=0.01).view()


def test_callbacks_get_whole_transactions_and_their_errors_are_logged(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """A failure is logged, and stops neither the other callbacks nor the view. An equal value is no change."""
    seen = []
    with db.view("f/") as flags:
        flags.on_change(lambda _names: sys.exit("broken"))
        flags.on_change(lambda _names: flags.wait_for(1))
        flags.on_change(lambda names: seen.append((names, dict(flags))))
        flags.wait_for(db.txn(then=[t.put("f/a", "1"), t.put("f/b", "1")]).revision)
        flags.wait_for(db.put("f/a", "1"))
        flags.wait_for(db.txn(then=[t.delete("f/a"), t.put("f/b", "2")]).revision)
    assert seen == [({"a", "b"}, {"a": "1", "b": "1"}), ({"a", "b"}, {"b": "2"})]
    assert [record.exc_info[0] for record in caplog.records] == [SystemExit, RuntimeError] * 2


def test_undecodable_value_keeps_the_previous_value(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    """It is logged once, without the value, and is listed in `errors` until it is corrected or removed."""
    db.put_many({"f/a": "1", "f/never": "secret"})
    with db.view("f/", decode=int) as flags:
        db.put("f/a", "2")
        db.put("f/a", "secret")
        flags.wait_for(db.put("f/b", "3"))
        assert (flags, sorted(flags.errors)) == ({"a": 2, "b": 3}, ["a", "never"])
        assert isinstance(flags.errors["a"], ValueError)
        flags.wait_for(db.txn(then=[t.put("f/a", "4"), t.delete("f/never")]).revision)
        assert (flags, flags.errors) == ({"a": 4, "b": 3}, {})
    assert [message.split("'")[1] for message in caplog.messages] == ["f/never", "f/a"]
    assert "secret" not in caplog.text


@pytest.mark.usefixtures("served")
def test_decode_errors_do_not_keep_old_snapshots_in_memory(db: Client) -> None:
    """Each exception's traceback would hold the snapshot before it."""
    with stepped(db, json.loads) as (follower, advance):
        db.put("f/a", "bad")
        advance()
        first = weakref.ref(follower.state.snapshot)
        db.put("f/a", "worse")
        advance()
        assert (first(), follower.state.snapshot.errors["a"].doc) == (None, "worse")


def test_repeated_compaction_during_a_view_reload_is_logged(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The view stands still meanwhile, although the store answers."""
    monkeypatch.setattr(pagination, "PAGE", 1)
    with stepped(db, lambda _value: served.store.compact(db.put("other", "1"))) as (follower, advance):
        db.put_many({"f/a": "1", "f/b": "1"})
        served.store.compact(db.put("other", "1"))
        assert advance() == advance() == {}
        assert isinstance(follower.error, Compacted)
    assert "is disconnected" in caplog.text


@pytest.mark.parametrize("is_compacted", [False, True])
def test_view_loads_all_pages_at_one_revision(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch, *, is_compacted: bool
) -> None:
    """If that revision is compacted between two pages, the view reads all of them again."""
    monkeypatch.setattr(pagination, "PAGE", 1)
    db.put_many({"f/a": "old", "f/b": "old"})

    def decode(value: bytes) -> str:
        if served.store.revision == 1:
            db.put_many({"f/a": "new", "f/b": "new"})
            if is_compacted:
                served.store.compact(2)
        return value.decode()

    with stepped(db, decode) as (follower, _advance):
        assert [*follower.state.snapshot.values()] == ["new" if is_compacted else "old"] * 2


def test_view_catches_up_atomically_after_a_compaction(db: Client, served: Any) -> None:
    """Deletions are found, and unchanged keys do not count as changed."""
    db.put_many({"f/gone": "1", "f/same": "1", "f/set": "1"})
    with stepped(db) as (follower, advance):
        db.delete("f/gone")
        served.store.compact(db.put("f/set", "2"))
        assert advance() == {"gone": "1", "same": "1", "set": "1"}
        assert advance() == {"same": "1", "set": "2"}
        assert (follower.state.changed, follower.error) == ({"gone", "set"}, None)


@pytest.mark.parametrize(("writes", "sign"), [(1, "none"), (3, "failure"), (3, "epoch")])
def test_view_reloads_when_the_store_is_replaced(serve: Any, writes: int, sign: str) -> None:
    """That store may have fewer revisions, or more; then a failed request or its epoch gives it away."""
    old, new = serve(), serve()
    old.call(lambda: [old.store.put(b"f/old", b"1") for _ in range(2)])
    new.call(lambda: [new.store.put(b"f/new", b"1") for _ in range(writes)])
    with Client([f"127.0.0.1:{each.port}" for each in (old, new)]) as db, stepped(db) as (_follower, advance):
        if sign == "failure":
            old.close()
        else:
            db._operations.nodes.leave(db._operations.nodes.current)
        if sign == "epoch":
            new.store.standing = lambda: Standing(1, b"n" * 16)
        assert [advance(), advance()] == [{"old": "1"}, {"new": "1"}]


def test_paginated_range_fails_if_the_store_is_replaced_between_pages(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another store may have a revision of the same number."""
    monkeypatch.setattr(pagination, "PAGE", 1)
    db.put_many({"a": "1", "b": "1"})
    entries = db.range()
    next(entries)
    served.store.standing = lambda: Standing(1, b"n" * 16)
    with pytest.raises(Compacted, match="replaced"):
        next(entries)


@pytest.mark.usefixtures("served")
def test_view_counts_as_fresh_only_after_it_catches_up_with_the_store(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Answers alone do not, while the view is behind the revision that the store reported."""
    monkeypatch.setattr(view_sync, "PAGE", 1)
    with stepped(db) as (follower, advance):
        written_at = clock()
        for number in range(4):
            db.put("f/a", str(number))
        follower._check_at = 0.0
        while advance() != {"a": "3"}:
            assert follower.state.fresh_at < written_at
        assert follower.state.fresh_at > written_at


def test_outage_is_logged_and_increases_the_views_age(
    db: Client, served: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The view keeps its values, logs the loss once, and catches up."""
    db.put("f/a", "1")
    with stepped(db) as (follower, advance):
        served.store.error = errors.Unavailable("no quorum")
        lost_at = clock()
        with monkeypatch.context() as hasty:
            hasty.setattr(view_sync, "ANSWER_S", 0.01)
            assert advance() == advance() == {"a": "1"}
        assert clock() - lost_at <= follower.age
        assert not follower.is_connected
        served.store.error = None
        db.put("f/a", "2")
        assert (advance(), follower.is_connected) == ({"a": "2"}, True)
    assert ["is disconnected" in message for message in caplog.messages] == [True, False]


def test_view_reports_disconnected_when_the_store_is_silent(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No request needs to fail for that."""
    with db.view("f/", interval=0.01) as flags:
        served.call(served.store.hold)
        wait_for(lambda: served.call(lambda: served.store.held), "a request that gets no answer")
        monkeypatch.setattr(view_sync, "ANSWER_S", 0.0)
        wait_for(lambda: not flags.connected, "the view is too old")
        assert flags.last_error is None
        served.call(served.store.release)


def test_view_recovers_after_its_permission_is_restored(
    serve: Any, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It reports the refusal, and continues when the right is back."""
    monkeypatch.setattr(view_sync, "REFUSED_RETRY_S", 0.01)
    (tmp_path / "tokens").write_text("boss")
    served = serve(token_file=str(tmp_path / "tokens"))
    token = served.add_name("app", read=["f/*", "other"])["Authorization"].split()[1]
    with Client(f"127.0.0.1:{served.port}", token=token) as db, db.view("f/", interval=0.01) as flags:
        flags.wait_for()
        with Client(f"127.0.0.1:{served.port}", token="boss") as boss:
            flags.wait_for(boss.put_many({"f/a": "1", "g": "2"}))
        assert flags == {"a": "1"}
        served.remove_name("app", read=["f/*"])
        wait_for(lambda: isinstance(flags.last_error, Forbidden), "the refusal")
        assert not flags.connected
        served.management.request(
            "POST",
            "/v1/names/app",
            b'{"read": ["f/*"]}',
            {"Authorization": "Bearer boss", "Content-Type": "application/json"},
        )
        wait_for(lambda: flags.connected, "the view follows again")


def test_close_from_a_callback_stops_the_view_thread(db: Client) -> None:
    """No callback begins afterwards."""
    threads: Queue[threading.Thread] = Queue()
    flags = db.view("f/")
    flags.on_change(lambda _names: (flags.close(), threads.put(threading.current_thread())))
    flags.on_change(lambda _names: threads.put(threading.current_thread()))
    db.put("f/a", "1")
    thread = threads.get(timeout=DEADLINE_S)
    thread.join(DEADLINE_S)
    assert (thread.is_alive(), threads.empty()) == (False, True)


def test_async_view_runs_callbacks_and_leaves_no_task(
    db: Client, served: Any, run_loop: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """Callbacks may be coroutines, and may fail or be cancelled. No task is left afterwards."""
    db.put("f/a", "1")
    seen = []

    async def cancelled(_names: frozenset[str]) -> None:
        raise asyncio.CancelledError

    async def main() -> None:
        async with AsyncClient(f"127.0.0.1:{served.port}") as client:
            flags = client.view("f/", decode=json.loads, interval=0.01)
            with pytest.raises(RuntimeError, match="async with"):
                flags.get("a")
            async with flags:
                flags.on_change(cancelled)
                flags.on_change(lambda _names: flags.wait_for(1))

                @flags.on_change
                async def record(names: frozenset[str]) -> None:
                    await asyncio.sleep(0)
                    seen.append((names, dict(flags)))

                await flags.wait_for(await client.put("f/b", json=2))
                assert (seen, flags.connected) == ([({"b"}, {"a": 1, "b": 2})], True)
                await flags.wait_for()
                with pytest.raises(Unavailable, match="still at revision 2"):
                    await flags.wait_for(3, timeout=0.01)
            assert (len(asyncio.all_tasks()), flags.connected) == (1, False)

    run_loop(main())
    assert [record.exc_info[0] for record in caplog.records] == [RuntimeError]


def test_an_async_view_can_be_closed_by_a_callback_and_entered_again(db: Client, served: Any) -> None:
    """The callback runs to its end. Tests of a web application enter its view once each, in a new loop."""
    flags = AsyncClient(f"127.0.0.1:{served.port}").view("f/")
    seen = []

    @flags.on_change
    async def close(_names: frozenset[str]) -> None:
        await flags.close()
        seen.append(dict(flags))

    async def main(value: str | None) -> None:
        async with flags:
            if value:
                db.put("f/a", value)
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(main("1"))
    asyncio.run(main("2"))
    db.put("f/a", "3")
    asyncio.run(main(None))
    assert seen == [{"a": "1"}, {"a": "2"}, {"a": "3"}]


def test_async_view_is_current_in_each_short_event_loop(db: Client, served: Any, run_loop: Any) -> None:
    """Each job's first read shows the latest write, and a later loop runs the callbacks for all missed changes."""
    flags = AsyncClient(f"127.0.0.1:{served.port}").view("f/")
    run_loop(flags.begin())
    announced: set[str] = set()
    flags.on_change(announced.update)

    async def job(name: str) -> bool:
        return flags.connected and name in flags

    for name in "abc":
        db.put(f"f/{name}", "1")
        assert run_loop(job(name))
    run_loop(flags.wait_for())
    assert announced == set("abc")


def test_async_view_is_current_if_each_job_begins_it_again(db: Client, served: Any, run_loop: Any) -> None:
    """No job closes the view."""
    flags = AsyncClient(f"127.0.0.1:{served.port}").view("f/")

    async def job() -> list[str]:
        return sorted(await flags.begin())

    assert run_loop(job()) == []
    db.put("f/a", "1")
    assert run_loop(job()) == ["a"]


def test_async_view_catches_up_outside_an_event_loop(db: Client, served: Any) -> None:
    """The changes of several reads are announced together once a loop runs again."""
    flags = AsyncClient(f"127.0.0.1:{served.port}").view("f/", interval=0.001)
    asyncio.run(flags.begin())
    announced: list[frozenset[str]] = []
    flags.on_change(announced.append)
    for name in "ab":
        db.put(f"f/{name}", "1")
        wait_for(lambda name=name: name in flags, "the view has the key")
    asyncio.run(flags.wait_for())
    assert announced == [{"a", "b"}]


def test_async_view_raises_if_it_cannot_catch_up(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a new event loop during an outage, the error names the blocking view."""
    flags = AsyncClient(f"127.0.0.1:{served.port}").view("f/", interval=0.001)
    asyncio.run(flags.begin())

    def fail(*_arguments: object) -> None:
        raise Unavailable("no leader", retryable=True)

    async def job() -> None:
        flags.get("a")

    monkeypatch.setattr(view_sync, "attempts", fail)
    with pytest.raises(RuntimeError, match=r"no leader.*Client\.view"):
        asyncio.run(job())


def test_async_view_of_an_idle_event_loop_raises_once_it_is_stale(served: Any, monkeypatch: Any) -> None:
    """A loop that is neither running nor closed updates nothing, so the error names the blocking view."""
    loop = asyncio.new_event_loop()
    flags = loop.run_until_complete(AsyncClient(f"127.0.0.1:{served.port}").view("f/").begin())
    assert flags.get("a") is None
    monkeypatch.setattr(view_sync, "clock", lambda: clock() + 3_600)
    with pytest.raises(RuntimeError, match=r"not running.*Client\.view"):
        flags.get("a")
    loop.run_until_complete(flags.close())
    loop.close()


FORKING_CALLBACK = """
import os, sys
from raftkv_client import Client

db, calls = Client(sys.argv[1]), []
flags = db.view("f/")

@flags.on_change
def fork(names):
    calls.append(names)
    if len(calls) == 1 and not os.fork():
        flags.wait_for(db.put("f/b", "1"))
        print([sorted(names) for names in calls], flush=True)
        os._exit(0)

flags.wait_for(db.put("f/a", "1"))
os.wait()
"""


@pytest.mark.long
def test_a_callback_that_forks_is_not_repeated_in_the_child(served: Any) -> None:
    """It would fork again there, and so on. The child's view still follows."""
    command = [sys.executable, "-c", FORKING_CALLBACK, f"127.0.0.1:{served.port}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)
    assert done.stdout == "[['a'], ['b']]\n", done.stderr


FORKING = """
import asyncio, os, sys, threading
from raftkv_client import AsyncClient, Client

db = Client(sys.argv[1])
flags, changed = db.view("f/"), threading.Event()
flags.on_change(lambda _names: changed.set())

async def write_and_wait(value):
    revision = db.put("f/a", value)
    assert changed.wait(60)  # before any read, which must not be needed to start the thread
    flags.wait_for(revision)
    await awaited.wait_for(revision)
    assert flags == awaited == {"a": value}
    flags.close()
    await awaited.close()

loop = asyncio.new_event_loop()
awaited = loop.run_until_complete(AsyncClient(sys.argv[1]).view("f/").begin())
loop.run_until_complete(asyncio.sleep(0.01))
if not os.fork():
    asyncio.run(write_and_wait("child"))
    os._exit(0)
assert os.wait()[1] == 0
loop.run_until_complete(write_and_wait("parent"))
"""


def test_view_keeps_updating_in_a_forked_child(served: Any) -> None:
    """This holds for both kinds of view, and closing them in the child leaves those of the parent running."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, f"127.0.0.1:{served.port}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
