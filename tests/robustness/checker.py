"""Checks with Porcupine whether a recorded history is linearizable. The Go program is in porcupine/.

`tools.go.programs` builds it, once for each state of its sources.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from tools.go.programs import GoProgram, run_program

__all__ = ["Verdict", "check"]

PORCUPINE = GoProgram("porcupine", Path(__file__).parent / "porcupine")


@dataclass(frozen=True)
class Verdict:
    """`illegal` and `timed_out` name keys; `longest` is the highest number of operations on one key."""

    keys: int
    operations: int
    longest: int
    illegal: list[str]
    timed_out: list[str]

    def __str__(self) -> str:
        if self.illegal:
            return f"NOT linearizable: {', '.join(self.illegal[:5])} ({len(self.illegal)} of {self.keys} keys)"
        if self.timed_out:
            return f"checker timed out: {', '.join(self.timed_out[:5])} ({len(self.timed_out)} of {self.keys} keys)"
        return "linearizable"

    @property
    def is_linearizable(self) -> bool:
        """Return whether there were operations, and every key was checked in time and found linearizable."""
        return self.operations > 0 and not self.illegal and not self.timed_out


def check(history: Path, *, timeout_s: float = 120.0, drawing: Path | None = None) -> Verdict:
    """Check a file written by history.py. Draw the first key that is not linearizable as a page in `drawing`.

    Raises RuntimeError if the program cannot be built or cannot read the file.
    """
    where: list[str | Path] = [] if drawing is None else ["-html", drawing]
    return Verdict(**json.loads(run_program(PORCUPINE, ["-timeout", f"{timeout_s}s", *where, history])))
