"""A test with the fixture never writes into a real store, however early its clients were made."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv_testing.local_cluster import LocalCluster

pytestmark = pytest.mark.long

SUITE = """
import asyncio, os, pytest
from raftkv_client import AsyncClient, Client, InvalidRequest

db, awaited, named, other = Client(), AsyncClient(), Client(os.environ["RAFTKV_URL"]), Client("127.0.0.1:1")
flags = db.view("flags/", interval=0.05)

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

def test_without_it():
    db.put("left-alone", "1")
"""


def test_clients_made_at_import_reach_the_fixture_or_fail(raftkv: LocalCluster, tmp_path: Path) -> None:
    """This test's store is the real one of another suite, whose test without the fixture still reaches it."""
    raftkv.client.put("flags/real", "1")
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "raftkv_testing.fixtures"]
    environ = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert "2 passed in" in done.stdout, done.stdout
    assert [entry.key for entry in raftkv.client.range()] == ["flags/real", "left-alone"]
