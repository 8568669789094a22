"""A served store in this process, and a client of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import uvloop

from plugins.transport_http_falcon.tests.conftest import run, serve, served  # noqa: F401 - fixtures
from raftkv_client import Client
from raftkv_testing.deployment import DEADLINE_S


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """A test that needs nothing of its server also runs on a `file:` store."""
    if "store_url" in metafunc.fixturenames and not {"serve", "served"} & {*metafunc.fixturenames}:
        local = pytest.param("file", marks=pytest.mark.long)
        metafunc.parametrize("store_url", ["served", local], indirect=True)


@pytest.fixture
def store_url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    if getattr(request, "param", "") == "file":
        return f"file:{tmp_path_factory.mktemp('store')}"
    return f"http://127.0.0.1:{request.getfixturevalue('served').port}"


@pytest.fixture
def db(store_url: str) -> Iterator[Client]:
    with Client(store_url, timeout=DEADLINE_S) as client:
        yield client


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run_loop(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """Runs a coroutine on each kind of event loop that programs use."""
    return request.param  # type: ignore[no-any-return]
