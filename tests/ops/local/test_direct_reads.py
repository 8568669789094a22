"""A get on the caller's thread answers as the route does."""

from __future__ import annotations

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from raftkv_client import Client, Entry, RequestError
from raftkv_client.transactions import put
from raftkv_core.commands.row_encoding import KEY_PREFIX
from raftkv_core.errors import Unavailable
from raftkv_ops.local import direct_reads
from raftkv_server.fsm.storage import checksums
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.ops.local.programs import python


def direct(db: Client, key: bytes) -> tuple[Entry | None] | None:
    local: Any = db._operations.nodes.local
    found: tuple[Entry | None] | None = local.get(key)
    return found


def by_route(db: Client, key: bytes) -> Entry | None:
    return db.get(key, level="linearizable")


@pytest.mark.parametrize("scheme", ["file", pytest.param("memory", marks=pytest.mark.long)])
def test_direct_reads_match_http_reads(scheme: str, tmp_path: Path) -> None:
    """They do for odd keys, types, leases, large and deleted values; and invalid keys get the route's errors."""
    with Client(f"{scheme}:{tmp_path}", timeout=DEADLINE_S) as db, db.lease(600) as lease:
        written: dict[bytes, dict[str, Any]] = {
            b"plain": {"value": "1"},
            b"..": {"value": ""},
            b"\xff\0/%2F ?#": {"value": bytes(range(256))},
            b"k" * 480: {"value": bytes(200_000)},
            b"json": {"json": [1]},
            b"typed": {"value": "1", "content_type": " text/plain; a=b "},
            b"octets": {"value": "1", "content_type": "application/octet-stream"},
            b"leased": {"value": "1", "lease": lease},
            b"brief": {"value": "1", "ttl": 600},
            b"deleted": {"value": "1"},
        }
        for key, options in written.items():
            db.put(key, **options)
        db.delete("deleted")
        for key in (*written, b"missing"):
            expected = by_route(db, key)
            assert wait_for(lambda key=key: direct(db, key), "a direct get") == (expected,)  # type: ignore[misc]
            assert db.get(key) == expected
        keys = [*written, b"missing"]
        local: Any = db._operations.nodes.local
        by_request = db._pool.run(db._operations.get_many(keys))
        assert wait_for(lambda: local.get_many(keys), "a direct get_many") == by_request == db.get_many(keys)
        for key, code in ((b"", "empty_key"), (b"k" * 5_000, "key_too_long")):
            for get in (Client.get, by_route):
                with pytest.raises(RequestError) as refused:
                    get(db, key)
                assert refused.value.code == code


def embedded_node(db: Client) -> Any:
    return db._operations.nodes.local._shared.store._host.node  # type: ignore[union-attr]


def test_get_many_reads_one_revision_during_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction that changes both keys between their reads shows in both entries."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put_many({"a": "old", "b": "old"})
        wait_for(lambda: direct(db, b"a"), "a direct get")
        read_entry = direct_reads._read_entry

        def read_and_write(view: Any, key: bytes) -> Entry | None:
            entry = read_entry(view, key)
            monkeypatch.undo()
            db.put_many({"a": "new", "b": "new"})
            return entry

        monkeypatch.setattr(direct_reads, "_read_entry", read_and_write)

        def has_seen_the_write() -> bool:
            first, second = [entry and entry.value for entry in db.get_many(["a", "b"])]
            assert first == second
            return first == b"new"

        wait_for(has_seen_the_write, "a direct get_many")


def is_stored(view: Any) -> bool:
    return view is not None and not view.rows


def test_get_after_a_write_needs_no_storage_commit(tmp_path: Path) -> None:
    """It sees the write, a rolled-back transaction leaves no trace, and a later stale read is not older."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put("key", "committed")
        node = embedded_node(db)
        parts = node._runtime.parts
        wait_for(lambda: parts.machine.visible_revision, "a storage commit")
        asyncio.run_coroutine_threadsafe(parts.state.committer.pause(), node._loop).result()
        try:
            for value in ("first", "second"):
                db.put("key", value)
                with pytest.raises(RequestError):
                    db.txn(then=[put("key", "rolled back"), put("other", "x", lease="1234")])
                assert wait_for(lambda: direct(db, b"key"), "a direct get")[0].text == value
                assert db.get("key", level="stale").text == value

            view = node.direct_reads._view
            db.delete("key")
            assert view.rows == {KEY_PREFIX + b"key": None}
            assert wait_for(lambda: direct(db, b"key"), "a direct get") == (None,)
        finally:
            node._loop.call_soon_threadsafe(parts.state.committer.resume)


def test_stale_read_after_a_write_needs_no_storage_commit(tmp_path: Path) -> None:
    """It must see the write only once a get has shown it."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put("key", "committed")
        node = embedded_node(db)
        parts = node._runtime.parts
        wait_for(lambda: parts.machine.visible_revision and direct(db, b"key"), "a direct get after a commit")
        assert db.get("key", level="stale").text == "committed"
        asyncio.run_coroutine_threadsafe(parts.state.committer.pause(), node._loop).result()
        try:
            db.put("key", "applied")
            assert db.get("key", level="stale").text == "committed"

            assert wait_for(lambda: direct(db, b"key"), "a direct get")[0].text == "applied"
            assert db.get("key", level="stale").text == "applied"
        finally:
            node._loop.call_soon_threadsafe(parts.state.committer.resume)


def test_direct_get_waits_until_the_log_is_replayed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Storage may lack acknowledged writes after a start, so no get reads it before a linearizable barrier passes."""
    barriers = []

    async def fail_as_during_replay(level: str, *_arguments: object) -> None:
        barriers.append(level)
        raise Unavailable("the log is not replayed yet")

    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put("key", "acknowledged")
        barrier = embedded_node(db)._runtime.parts.reads.buffered.barrier
        with monkeypatch.context() as replaying:
            replaying.setattr(barrier, "reach", fail_as_during_replay)
            wait_for(lambda: direct(db, b"key") or len(barriers) > 1, "two attempts to open a view")
            assert direct(db, b"key") is None
            assert embedded_node(db).direct_reads._view is None
            assert set(barriers) == {"linearizable"}
        assert wait_for(lambda: direct(db, b"key"), "a direct get")[0].text == "acknowledged"


def test_view_keeps_no_rows_that_storage_has_committed(tmp_path: Path) -> None:
    """Its memory is therefore bounded under steady writes, also if nothing reads."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put("first", "")
        reads = embedded_node(db).direct_reads
        wait_for(lambda: direct(db, b"first"), "a direct get")
        numbers = itertools.count()

        def write_and_find(key: bytes) -> bool:
            db.put(f"key {next(numbers)}", "")
            view = reads._view
            return view is None or KEY_PREFIX + key in view.rows

        db.put("early", "")
        wait_for(lambda: not write_and_find(b"early"), "a view without the early row")


@pytest.mark.long
def test_bad_checksum_fails_direct_and_http_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A damaged value is never returned."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put("key", "")
        node = embedded_node(db)
        wait_for(lambda: node._runtime.parts.machine.state.format_version >= checksums.CHECKSUMS_FORMAT, "checksums")
        db.put("key", "precious")
        wait_for(lambda: direct(db, b"key") and is_stored(node.direct_reads._view), "a direct get from storage")
        digest = vars(checksums)["xxh3_64_digest"]
        monkeypatch.setattr(checksums, "xxh3_64_digest", lambda row: digest(row.replace(b"precious", b"damaged")))
        assert direct(db, b"key") is None
        for level in (None, "linearizable"):
            with pytest.raises(RequestError):
                db.get("key", level=level, timeout=1)  # a node with damage asks for retries


@pytest.mark.long
def test_gets_are_consistent_during_writes_and_closes(tmp_path: Path) -> None:
    """None returns an old or a rolled-back value, or meets a closed store."""
    acknowledged = 0

    def write() -> None:
        nonlocal acknowledged
        for number in range(1, 200):
            db.put("n", str(number))
            acknowledged = number
            with pytest.raises(RequestError):
                db.txn(then=[put("n", "-1"), put("other", "x", lease="1234")])
            if number % 20 == 0:
                wait_for(lambda: direct(db, b"n") or db.get("n") is None, "a direct get")
                db.close()

    def read() -> None:
        while not writer.done():
            least, entry = acknowledged, db.get("n")
            assert int(entry.value if entry else 0) >= least

    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db, ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        for each in (pool.submit(read), pool.submit(read), writer):
            each.result()


@pytest.mark.long
def test_signal_handler_can_write_during_a_direct_read(tmp_path: Path) -> None:
    """The handler interrupts a get, which holds nothing that the node needs."""
    code = """if True:
        import signal, sys, raftkv_client
        db = raftkv_client.Client(sys.argv[1], timeout=3_600)
        def write(*_):
            if db.add("count") < 30:
                signal.setitimer(signal.ITIMER_REAL, 0.05)
        signal.signal(signal.SIGALRM, write)
        write()
        while db.get("count").text != "30":
            pass
    """
    assert python("-c", code, f"file:{tmp_path}") == (0, "", "")
