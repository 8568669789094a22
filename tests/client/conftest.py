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


@pytest.fixture
def db(served: Any) -> Iterator[Client]:  # noqa: F811
    with Client(f"http://127.0.0.1:{served.port}", timeout=DEADLINE_S) as client:
        yield client


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run_loop(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """Runs a coroutine on each kind of event loop that programs use."""
    return request.param  # type: ignore[no-any-return]
