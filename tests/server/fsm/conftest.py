"""Storages for the state machine's tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.server.fsm.harness import Node, Storages


@pytest.fixture(scope="module", params=["memory", "lmdb"])
def storages(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Storages]:
    """Make storages of each kind."""
    made = Storages(request.param, tmp_path_factory.mktemp("storages"))
    yield made
    made.close()


@pytest.fixture
def node(storages: Storages) -> Iterator[Node]:
    """A machine without a history on an empty store."""
    with Node(storages) as made:
        yield made


@pytest.fixture
def begun(node: Node) -> Node:
    """A machine with a history and the default settings."""
    node.begin()
    return node


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give failed random tests some more minutes to shrink."""
    for item in items:
        if getattr(getattr(item, "obj", None), "is_hypothesis_test", False):
            item.add_marker(pytest.mark.timeout(1_800))
