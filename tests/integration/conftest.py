"""One real node for all tests of a module. The tests must leave it unharmed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftkv_testing.deployment import Deployment

pytest.register_assert_rewrite("tests.integration.bad_clients")

from tests.integration.bad_clients import unharmed  # noqa: E402 - imported late, so that pytest rewrites its assertions


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with Deployment(tmp_path_factory.mktemp("node"), storage="lmdb").started() as node:
        yield node


@pytest.fixture
def node(started: Deployment) -> Iterator[Deployment]:
    """The shared node, checked after each test."""
    with unharmed(started):
        yield started
