"""A node without peers publishes its newest acknowledged index to its workers."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv_server.ipc.acknowledged_index import EARLIER_FLOOR_S, IndexPublisher, IndexReader


@pytest.fixture
def acknowledged() -> Iterator[IndexPublisher]:
    node = IndexPublisher()
    yield node
    node.close()


def test_worker_immediately_sees_the_index_that_the_node_publishes(acknowledged: IndexPublisher) -> None:
    """Each number replaces the last. The initial 0 makes workers ask the node."""
    node, worker = socket.socketpair()
    with node, worker:
        seen = IndexReader()
        seen.begin(acknowledged.place, acknowledged.token, worker.fileno())
        assert seen.index() == 0
        for index in (7, (1 << 63) - 1, 0, 8):
            acknowledged.publish(index)
            assert seen.index() == index
        seen.end()
        assert seen.index() == 0


def test_worker_ignores_the_shared_index_after_the_node_exits(acknowledged: IndexPublisher) -> None:
    """The shared memory outlives the node, and another node may have acknowledged more by now."""
    node, worker = socket.socketpair()
    with worker:
        seen = IndexReader()
        seen.begin(acknowledged.place, acknowledged.token, worker.fileno())
        acknowledged.publish(7)
        node.send(b"the last words, which nobody has read yet")
        node.close()
        assert seen.index() == 0
        seen.end()
        assert seen.index() == 0


def test_worker_keeps_the_minimum_read_revision_of_an_exited_node_for_a_limited_time(
    acknowledged: IndexPublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next node may never reach that floor, and further restarts do not prolong the wait."""
    now = 0.0
    monkeypatch.setattr("raftkv_server.ipc.acknowledged_index.time", SimpleNamespace(monotonic=lambda: now))
    node, worker = socket.socketpair()
    with node, worker:
        seen, first = IndexReader(), IndexPublisher()
        seen.begin(first.place, first.token, worker.fileno())
        first.publish_floor(7)
        first.close()
        for now in (100.0, 100.0 + EARLIER_FLOOR_S):  # noqa: B007 - it is the clock
            seen.end()
            assert seen.floor() == 7
            seen.begin(acknowledged.place, acknowledged.token, worker.fileno())
            acknowledged.publish_floor(5)
            assert seen.floor() == 7
        now += 1
        assert seen.floor() == 5
        seen.end()


def test_is_unchanged_returns_false_for_revisions_that_were_not_tracked(acknowledged: IndexPublisher) -> None:
    """Nothing is known of revisions before the marks, after them, or in a gap between them."""
    node, worker = socket.socketpair()
    with node, worker:
        seen = IndexReader()
        assert not seen.is_unchanged(b"quiet", 3, 4)
        seen.begin(acknowledged.place, acknowledged.token, worker.fileno())
        acknowledged.mark(3, [(4, b"once"), (5, b"busy")])
        acknowledged.mark(5, [(6, b"busy")])
        assert [seen.is_unchanged(key, 3, 6) for key in (b"quiet", b"once", b"busy")] == [True, False, False]
        assert seen.is_unchanged(b"once", 4, 6)
        assert not seen.is_unchanged(b"quiet", 2, 6)
        assert not seen.is_unchanged(b"quiet", 3, 7)
        acknowledged.mark(7, [(8, b"busy")])
        assert [seen.is_unchanged(b"quiet", after, 8) for after in (6, 7)] == [False, True]
        seen.end()


def test_index_is_shared_on_python_builds_without_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    """conda-forge's builds lack `os.memfd_create`."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    acknowledged, seen = IndexPublisher(), IndexReader()
    node, worker = socket.socketpair()
    with node, worker:
        acknowledged.publish(7)
        seen.begin(acknowledged.place, acknowledged.token, worker.fileno())
        assert seen.index() == 7
        seen.end()
    acknowledged.close()


def test_shared_memory_not_created_by_the_node_is_rejected(acknowledged: IndexPublisher, tmp_path: Path) -> None:
    """In another container the same path leads elsewhere, or nowhere."""
    node, worker = socket.socketpair()
    other = IndexPublisher()
    empty = os.open(tmp_path / "empty", os.O_CREAT | os.O_RDWR)
    with node, worker:
        for place in (other.place, f"/proc/{os.getpid()}/fd/{empty}", "/proc/self/fd/1000000", ""):
            with pytest.raises(OSError, match=r"was not created by this node|No such file"):
                IndexReader().begin(place, acknowledged.token, worker.fileno())
    os.close(empty)
    other.close()


def test_index_reader_returns_zero_after_a_file_descriptor_error(acknowledged: IndexPublisher) -> None:
    """A worker with many clients may have no descriptor left; it then works without the shared memory."""
    acknowledged.publish(7)
    seen = IndexReader()
    with pytest.raises(OSError, match="descriptor"):
        seen.begin(acknowledged.place, acknowledged.token, -1)
    assert seen.index() == 0
    seen.end()
