"""A test with the fixture never writes into a real store, however early its clients were made."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv_client import Client
from raftkv_client.connections.retry_loop import Pause
from raftkv_client.steps.view_sync import Follower
from raftkv_testing.local_cluster import LocalCluster
from raftkv_testing.store_isolation import Redirection

pytestmark = pytest.mark.long

SUITE = """
import asyncio, os, pytest
from raftkv_client import AsyncClient, Client, InvalidRequest

db, awaited, named, other = Client(), AsyncClient(), Client(os.environ["RAFTKV_URL"]), Client("127.0.0.1:1")
flags = db.view("flags/", interval=0.05)
staging = Client(namespace="staging")

@pytest.fixture
def outside():
    with pytest.raises(InvalidRequest, match="request one of them"):
        db.put("before", "1")
    yield
    with pytest.raises(InvalidRequest, match="request one of them"):
        db.put("after", "1")

def test_with_the_fixture(outside, raftkv):
    async def put():
        async with awaited:
            await awaited.put("b", "1")

    assert flags == {}
    assert os.environ["RAFTKV_MANAGEMENT_URL"] == raftkv.url
    db.put("a", "1")
    asyncio.run(put())
    named.put("c", "1")
    flags.wait_for(db.put("flags/test", "1"))
    assert flags == {"test": "1"}
    assert [entry.key for entry in raftkv.client.range()] == ["a", "b", "c", "flags/test"]
    with pytest.raises(InvalidRequest, match="without a URL"):
        other.put("d", "1")
    assert staging.put("e", "1") == raftkv.client.get("staging/e").revision

def test_without_it():
    db.put("left-alone", "1")
"""


def test_client_created_at_import_time_cannot_write_to_the_real_store_under_the_fixture(
    raftkv: LocalCluster, tmp_path: Path
) -> None:
    """This test's store is the real one of another suite, whose test without the fixture still reaches it."""
    raftkv.client.put("flags/real", "1")
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "raftkv_testing.fixtures"]
    environ = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert "2 passed in" in done.stdout, done.stdout
    assert [entry.key for entry in raftkv.client.range()] == ["flags/real", "left-alone"]


@pytest.mark.parametrize("activity", ["poll", "backoff"])
def test_client_view_switches_to_the_test_store_even_during_a_long_poll_or_backoff(
    monkeypatch: pytest.MonkeyPatch, activity: str
) -> None:
    """The view shows the test's store and runs its callbacks, although its current wait would never end."""

    def wait_forever(follower):
        while True:
            yield from follower._read_changes(60) if activity == "poll" else [Pause(3_600)]

    monkeypatch.setattr(Follower, "_follow", wait_forever)
    monkeypatch.setenv("RAFTKV_URL", f"memory:real-{activity}")
    changes = []
    with Client() as real, Client(f"memory:test-{activity}") as test, real.view() as view:
        view.on_change(changes.append)
        test.put("a", "1")
        with Redirection().to(f"memory:test-{activity}"):
            assert (dict(view), changes) == ({"a": "1"}, [{"a"}])
