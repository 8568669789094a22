"""Judges the turns of event loops that `planted/loop_probe.py` has measured in the nodes' processes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["BUDGET_S", "Turn", "longest_turns", "probed", "stalls"]

BUDGET_S: Final = 0.25
"""How late a heartbeat may be by default: `election_min_ms` less `heartbeat_ms`. A longer turn can cause an election,
and in a worker it delays every client as long."""
PROCESSES: Final = frozenset({"node", "raftkv_transport_http_falcon", "raftkv_transport_etcd"})
PLANTED: Final = Path(__file__).parent / "planted"


class Turn(NamedTuple):
    seconds: float
    """Processor time of the loop's thread. Each process reports a turn of 0 when it begins to serve."""
    process: str
    where: str

    def __str__(self) -> str:
        return f"{self.seconds * 1000:.0f} ms in {self.process}: {self.where}"


def probed(path: Path) -> dict[str, str]:
    """Return the environment in which nodes report to this file."""
    path.write_text("")
    return {"PYTHONPATH": str(PLANTED), "LOOP_TURNS_FILE": str(path)}


def longest_turns(path: Path) -> list[Turn]:
    """Return the longest turn of each kind of process at each place, the longest first."""
    turns = sorted(Turn(*json.loads(line)) for line in path.read_text().splitlines())
    return sorted({(turn.process, turn.where): turn for turn in turns}.values(), reverse=True)


def stalls(turns: list[Turn]) -> list[str]:
    """Describe the turns beyond the budget, and the processes that were never measured."""
    unmeasured = sorted(PROCESSES - {turn.process for turn in turns})
    return [
        *(f"an event loop stalled for {turn}" for turn in turns if turn.seconds > BUDGET_S),
        *(f"no event loop of {process} was measured" for process in unmeasured),
    ]
