from __future__ import annotations

import random
import socket
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

import pytest

from raftkv_testing import ports

DRAW = """
import sys
from raftkv_testing import ports
ports.FIRST, ports.END, count = map(int, sys.argv[1:])
print(*ports.free_ports(count))
"""


@pytest.fixture
def few(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> range:
    """Limit the range to four adjacent ports that are neither drawn nor in use."""
    first = next(
        first
        for first in iter(lambda: random.SystemRandom().randrange(2_000, ports.FIRST - 4), None)
        if all(ports._free(port) for port in range(first, first + 4))
    )
    monkeypatch.setattr(ports, "FIRST", first)
    monkeypatch.setattr(ports, "END", first + 4)
    monkeypatch.setattr(ports, "_drawn", set())
    monkeypatch.setattr(ports, "_reservations", cache(ports._reservations.__wrapped__))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return range(first, first + 4)


def drawn_elsewhere(few: range, count: int) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", DRAW, *map(str, (few.start, few.stop, count))],
        check=False,
        capture_output=True,
        text=True,
        timeout=60,
    )


def test_port_is_never_allocated_twice(few: range) -> None:
    assert sorted(ports.free_ports(2) + ports.free_ports(2)) == list(few)
    with pytest.raises(AssertionError, match="fewer than 1 are free"):
        ports.free_ports(1)


def test_port_block_is_reserved_atomically(few: range) -> None:
    """Nobody else gets a block's ports, and a block cannot contain a port that is taken."""
    assert ports.free_block([0, -2]) in few[2:]
    left = ports.free_ports(2)
    assert len({*few} - {*left}) == 2
    assert abs(left[0] - left[1]) == 2
    with pytest.raises(AssertionError, match="no block of 1 is free"):
        ports.free_block([1])


@pytest.mark.long
def test_port_block_avoids_listening_ports(few: range) -> None:
    with socket.create_server(("127.0.0.1", few[1])):
        assert ports.free_block([0, 1]) == few[2]
    refused = drawn_elsewhere(few, 3)
    assert "fewer than 3 are free" in refused.stderr


@pytest.mark.long
def test_port_reserved_by_another_process_is_skipped(few: range) -> None:
    """A port stays reserved while the process that drew it lives, even if nothing listens there."""
    mine = ports.free_ports(2)
    theirs = drawn_elsewhere(few, 2)
    assert sorted([*mine, *map(int, theirs.stdout.split())]) == list(few), theirs.stderr
    refused = drawn_elsewhere(few, 3)
    assert refused.returncode == 1
    assert "fewer than 3 are free" in refused.stderr
    assert len(ports.free_ports(2)) == 2


def test_listening_port_is_skipped(few: range) -> None:
    with socket.create_server(("127.0.0.1", few[1])):
        assert sorted(ports.free_ports(3)) == [few[0], few[2], few[3]]
