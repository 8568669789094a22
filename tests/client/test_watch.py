"""Changes as they happen: in order, each once, whatever becomes of nodes and history."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from itertools import islice
from typing import Any

import pytest

from raftkv_client import AsyncClient, Change, Client, Compacted
from raftkv_client import transactions as t
from raftkv_client.connections.retry_loop import Pause
from raftkv_client.steps import pagination
from raftkv_core.errors import Unavailable
from raftkv_testing.deployment import DEADLINE_S, wait_for


def test_watch_resumes_after_a_disconnect(db: Client, served: Any) -> None:
    """Changes during the interruption are reported once."""
    db.put("a/1", "x")
    watch = db.watch("a/", after=0)
    assert next(watch) == Change("put", "a/1", b"x", 1)
    db.txn(then=[t.put("a/2", "y"), t.put("b", "z"), t.delete("a/1")])
    served.call(lambda: [connection.shutdown() for connection in list(served.state.connections)])
    served.store.error = Unavailable("no leader")
    served.call(lambda: served.loop.call_later(0.2, setattr, served.store, "error", None))
    assert list(islice(watch, 2)) == [Change("put", "a/2", b"y", 2), Change("delete", "a/1", b"", 2)]
    assert watch.revision == 1  # the last one is still being looked at


def test_watch_starts_at_the_revision_of_its_call(db: Client) -> None:
    """It reports changes made before the first one is read."""
    db.put("a", "before")
    changes = db.watch()
    assert changes.revision == 1
    db.put("a", "after")
    assert next(changes) == Change("put", "a", b"after", 2)


def test_one_key_can_be_watched(db: Client) -> None:
    """Changes of keys that begin with its name are left out."""
    changes = db.watch(key="config/theme")
    db.put("config/theme-old", "x")
    db.put("config/theme", "dark")
    assert next(changes).key == "config/theme"
    with pytest.raises(ValueError, match="not both"):
        db.watch("config/", key="config/theme")


def test_watch_wait_returns_none_on_timeout_and_can_be_called_again(db: Client) -> None:
    """After a timeout, the watch can still be used."""
    changes = db.watch()
    assert changes.wait(0.01) is None
    db.put("a", "x")
    assert changes.wait(DEADLINE_S) == Change("put", "a", b"x", 1)


def test_wait_times_out_while_all_nodes_are_unavailable(db: Client, served: Any) -> None:
    """`wait` returns without a change, and the watch continues later."""
    changes = db.watch()
    served.store.error = Unavailable("no leader")
    assert changes.wait(0.01) is None
    served.store.error = None
    db.put("a", "x")
    assert changes.wait(DEADLINE_S) == Change("put", "a", b"x", 1)


def test_range_result_has_a_revision_before_iteration_and_when_empty(db: Client) -> None:
    """The revision is known before the first entry is read, and for an empty range; no entry is lost by that."""
    db.put("a", "x")
    listing = db.range()
    assert listing.revision == 1
    assert [entry.key for entry in listing] == ["a"]
    assert db.range("none/").revision == 1


def test_watch_survives_an_outage_longer_than_the_timeout(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store may be down for longer than any call would retry."""

    def rest(seconds: float) -> Pause:
        served.store.error = None
        return Pause(seconds)

    monkeypatch.setattr(pagination, "WAIT_S", 0.01)
    monkeypatch.setattr(pagination, "Pause", rest)
    revision = db.put("a", "x")
    with Client(f"http://127.0.0.1:{served.port}", timeout=0.01) as hasty:
        hasty.get("a", timeout=DEADLINE_S)
        served.store.error = Unavailable("no leader")
        assert next(hasty.watch(after=0)) == Change("put", "a", b"x", revision)


def test_watch_survives_a_failure_while_it_catches_up(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The list that replaces compacted changes needs a quorum, which may be missing at that moment."""
    watch, difference = db.watch(), pagination.WatchBatches._difference

    def fail_once(*_arguments: Any) -> None:
        monkeypatch.setattr(pagination.WatchBatches, "_difference", difference)
        raise pagination.RequestError("no quorum", retryable=True)

    monkeypatch.setattr(pagination.WatchBatches, "_difference", fail_once)
    monkeypatch.setattr(pagination, "Pause", lambda _seconds: Pause(0.0))
    db.put("a", "x")
    served.store.compact(db.put("a", "y"))
    assert next(watch) == Change("put", "a", b"y", 2, True)


def test_watch_reports_the_net_effect_of_compacted_changes(db: Client, served: Any) -> None:
    """This includes deleted keys, which no list contains."""
    for key in ("a/gone", "a/same", "a/set"):
        db.put(key, "old")
    watch, strict = db.watch("a/", after=3), db.watch("a/", after=3, catch_up=False)
    db.put("a/new", "x")
    assert next(watch) == next(strict) == Change("put", "a/new", b"x", 4)
    db.delete("a/gone")
    db.put("a/set", "between")
    db.put("a/set", "new")
    served.store.compact(7)
    assert list(islice(watch, 2)) == [
        Change("delete", "a/gone", b"", 7, True),
        Change("put", "a/set", b"new", 7, True),
    ]
    db.put("a/next", "x")
    assert next(watch) == Change("put", "a/next", b"x", 8)
    with pytest.raises(Compacted):
        next(strict)


def test_watch_reports_values_reverted_by_a_backup_restore(serve: Any) -> None:
    """The restored versions have revisions below the watch's, but differ from what it reported last."""
    lost, restored = serve(), serve()
    lost.call(lambda: [lost.store.put(key, value) for key, value in ((b"a", b"old"), (b"b", b"1"), (b"a", b"new"))])
    restored.call(lambda: restored.store.set_up(a=b"old", b=b"1", x=b"", y=b"", z=b""))
    restored.store.compact(5)
    with Client([f"127.0.0.1:{each.port}" for each in (lost, restored)], timeout=DEADLINE_S) as db:
        watch = db.watch(end="c")
        lost.close()
        assert watch.wait(DEADLINE_S) == Change("put", "a", b"old", 5, True)
        db.put("b", "2")
        assert next(watch) == Change("put", "b", b"2", 6)
        watch.close()


def test_closing_a_watch_closes_its_idle_connection(db: Client) -> None:
    """It does not wait for the garbage collector."""
    watch = db.watch("a/")
    (connection,) = [each for idle in watch._pool._idle.values() for each in idle]
    watch.close()
    assert connection.sock.fileno() == -1


def test_another_thread_can_close_a_watch(db: Client, served: Any) -> None:
    """`close()` ends a watch that is waiting for a change. The client's other calls continue."""
    watch = db.watch("a/")
    seen: list[Change] = []
    watching = threading.Thread(target=lambda: seen.extend(watch))
    watching.start()
    wait_for(lambda: any(what == "changes" for what, _options in served.store.asked), "the watch waits")
    watch.close()
    watching.join()
    assert (seen, list(watch), watch.wait(DEADLINE_S)) == ([], [], None)
    assert db.get("a") is None


def test_watch_revision_advances_only_after_all_its_changes_are_delivered(db: Client, store_url: str) -> None:
    """In both clients, the revision advances within a batch, but never past the change that is being handled."""
    for keys in ("a", "bc", "d"):
        db.put_many(dict.fromkeys(keys, ""))

    async def read_revisions() -> list[tuple[str, int]]:
        async with AsyncClient(store_url) as client, client.watch(after=0) as watch:
            return [((await anext(watch)).key, watch.revision) for _ in range(4)]

    with db.watch(after=0) as watch:
        saved = [(change.key, watch.revision) for change in islice(watch, 4)]
        assert (watch.wait(0), watch.revision) == (None, 3)
    assert saved == asyncio.run(read_revisions()) == [("a", 0), ("b", 1), ("c", 1), ("d", 2)]


def test_watch_revision_does_not_advance_midway_through_a_resync_after_compaction(db: Client, served: Any) -> None:
    """Deletions come first with the newest revision, so resuming there would skip the puts."""
    start = db.put("gone", "")
    with db.watch() as watch:
        db.put("new", "")
        served.store.compact(db.delete("gone", return_revision=True))
        assert (next(watch).type, watch.revision) == ("delete", start)


@pytest.mark.parametrize("timeout", [0, timedelta(0)])
def test_watch_polled_with_a_zero_timeout_receives_changes(db: Client, timeout: Any) -> None:
    """`wait(0)` queries the store, until the end of the `with` block closes the watch."""
    with db.watch() as watch:
        assert watch.wait(timeout) is None
        db.put("a", "x")
        wait_for(lambda: watch.wait(timeout) == Change("put", "a", b"x", 1), "the change")
    assert list(watch) == []


def test_wait_with_a_negative_timeout_fetches_no_changes(db: Client) -> None:
    """A loop over `wait(deadline - now)` ends even under steady writes, and loses no change."""
    with db.watch() as watch:
        db.put("a", "x")
        assert watch.wait(-0.001) is None
        assert watch.wait(DEADLINE_S) == Change("put", "a", b"x", 1)
