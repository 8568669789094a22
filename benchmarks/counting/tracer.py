"""Counts the calls and bytecodes of each Python function that the current thread runs."""

from __future__ import annotations

import sys
from collections import Counter
from types import FrameType
from typing import Any

__all__ = ["Tracer"]


class Tracer:
    """Counts inside its `with` blocks, except the benchmark's own code. Resuming a coroutine counts as a call."""

    def __init__(self) -> None:
        self._calls = 0
        self._bytecodes: Counter[str] = Counter()

    def __enter__(self) -> None:
        sys.settrace(self._count_call)

    def __exit__(self, *_error: object) -> None:
        sys.settrace(None)

    def averages(self, requests: int) -> tuple[float, dict[str, float]]:
        """Return the calls in total and the bytecodes of each function, per request."""
        return self._calls / requests, {name: count / requests for name, count in self._bytecodes.items()}

    def _count_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        module = frame.f_globals.get("__name__", "")
        if module.startswith(("benchmarks.", "__main__")):
            return None
        name = f"{module}:{getattr(frame.f_code, 'co_qualname', frame.f_code.co_name)}"
        self._calls += 1

        def count_bytecode(_frame: FrameType, event: str, _argument: object) -> Any:
            self._bytecodes[name] += event == "opcode"
            return count_bytecode

        frame.f_trace = count_bytecode  # Python 3.12 and later need it before `f_trace_opcodes`
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        return count_bytecode
