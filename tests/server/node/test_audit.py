"""The audit log of a large entry is written in parts."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.config import SecuritySettings
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.audit import AuditLog

KEYS = [b"%s/%03d" % (team, number) for team in (b"blue", b"red") for number in range(250)]
EXPECTED = [(event, key.decode()) for event in ("put", "delete") for key in KEYS[250:]] + [("put", "red/last")]


@pytest.fixture
def entries(tape: Any, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    monkeypatch.setattr("raftkv_server.node.audit.PART_EVENTS", 50)
    delete = commands.txn([], [commands.op_delete_range(b"", b"")])
    load = commands.txn([], commands.op_puts(KEYS, KEYS))
    return [tape.genesis(), tape.entry(load), tape.entry(delete, commands.put(b"red/last", b""))]


def audited(file: Path, logger: Any) -> StateMachine:
    machine = StateMachine(MemoryStorage(file.parent, None))
    AuditLog(SecuritySettings(audit_file=str(file), audit_prefixes=["red/"]), machine, "node1", logger)
    return machine


def logged(file: Path) -> list[tuple[str, str]]:
    return [(each["event"], each["key"]) for each in map(json.loads, file.read_text().splitlines())]


def test_apply_pauses_between_the_parts(entries: list[Any], tmp_path: Path, logger: Any) -> None:
    """Every change is logged in order, before the entry counts as applied."""
    file = tmp_path / "audit"
    machine = audited(file, logger)
    counts = [0]
    while machine.applied.index < 3:
        machine.resume() if machine.steps else machine.apply(0, entries, may_pause=True)
        counts.append(len(logged(file)))
    assert max(after - before for before, after in pairwise(counts)) == 50
    assert logged(file) == EXPECTED


@pytest.mark.parametrize("lines", [100, 300, len(EXPECTED)])
def test_a_replay_completes_an_entry(entries: list[Any], tmp_path: Path, logger: Any, lines: int) -> None:
    """After a crash between two parts, no line is missing or repeated."""
    file = tmp_path / "audit"
    machine = audited(file, logger)
    while len(logged(file)) < lines:
        machine.resume() if machine.steps else machine.apply(0, entries, may_pause=True)
    assert len(logged(file)) == lines
    audited(file, logger).apply(0, entries)
    assert logged(file) == EXPECTED
