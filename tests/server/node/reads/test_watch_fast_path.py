"""The first early page of a newly watched range, which the node builds from its write buffer."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftkv_core import commands
from raftkv_server.node.reads import watch_fast_path
from raftkv_server.node.reads.watch_fast_path import buffered_page
from tests.server.fsm.harness import Node, Storages

LOCK = (b"lock/", b"lock0")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """A state machine whose storage has revision 1, and whose write buffer has the revisions 2 to 4."""
    node = Node(Storages("memory", tmp_path))
    with closing(node.machine):
        node.begin()
        node.do(commands.format_10(), commands.put(b"lock/1", b"holder"))
        node.commit()
        node.do(commands.put(b"lock/2", b"waiter"), commands.delete(b"lock/1"), commands.put(b"lock0", b""))
        yield node


def test_page_has_the_changes_of_its_range_and_the_newest_revision(node: Node) -> None:
    """Changes of other keys are left out, and a deletion has the record that it removed."""
    page = buffered_page(node.machine, LOCK, after=1)
    assert [(change.revision, change.key) for change in page.changes] == [(2, b"lock/2"), (3, b"lock/1")]
    assert (page.changes[1].record, page.changes[1].previous.value, page.revision) == (None, b"holder", 4)


def test_no_page_for_a_range_without_recent_changes(node: Node) -> None:
    """A feed cannot queue an empty page."""
    assert buffered_page(node.machine, LOCK, after=3) is None


def test_no_page_while_a_commit_holds_some_of_the_revisions(node: Node) -> None:
    """The page would lack the release that the running commit has taken out of the buffer."""
    node.begin_commit()
    node.do(commands.put(b"lock/3", b"waiter"))
    assert buffered_page(node.machine, LOCK, after=1) is None
    assert [change.key for change in buffered_page(node.machine, LOCK, after=4).changes] == [b"lock/3"]
    node.commit()


def test_no_page_for_compacted_revisions(node: Node) -> None:
    """The records of those changes may be gone."""
    node.do(commands.compact(3))
    assert buffered_page(node.machine, LOCK, after=1) is None


def test_no_page_if_the_search_ends_inside_a_revision(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The page would lack the first changes of that revision."""
    monkeypatch.setattr(watch_fast_path, "SEARCHED_CHANGES_MAX", 2)
    node.do(commands.txn([], [commands.op_put(b"lock/%d" % number, b"") for number in range(3, 7)]))
    assert buffered_page(node.machine, LOCK, after=4) is None


def test_no_page_while_a_long_entry_is_paused(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The buffer may hold changes that the entry will still undo."""
    monkeypatch.setattr(type(node.machine), "is_between_entries", False)
    assert buffered_page(node.machine, LOCK, after=1) is None
