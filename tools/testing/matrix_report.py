"""Summarize the reports of the test environments, and decide whether the run has passed."""

from __future__ import annotations

import json
import textwrap
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tools.testing.interpreters import SUPPORTED, Interpreter, dotted

__all__ = ["Result", "prefix_of", "print_summary", "read_result", "summary_faults"]


@dataclass(frozen=True)
class Result:
    """The result of one environment.

    `skips` has counts by reason, `failures` has reasons by test, and `ran` and `deselected` list test ids.
    """

    environment: str
    ok: bool
    seconds: float
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    skips: dict[str, int] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)
    ran: list[str] = field(default_factory=list)
    deselected: list[str] = field(default_factory=list)

    @property
    def word(self) -> str:
        return "ok" if self.ok else "FAILED"


def read_result(environment: str, report: Path, code: int, seconds: float) -> Result:
    """Read the report that conftest.py wrote. Without one, the environment counts as one check."""
    if not report.exists():
        return Result(environment, code == 0, seconds, passed=int(code == 0), failed=int(code != 0))
    values = json.loads(report.read_text())
    if code != 0 and values["failed"] == 0:
        values["failed"] = 1
    return Result(environment, code == 0 and values["failed"] == 0, seconds, **values)


def summary_faults(results: Sequence[Result], interpreters: Sequence[Interpreter], *, everything: bool) -> list[str]:
    """Return problems that a green run would hide: an interpreter that ran no test, and, for the whole matrix
    (`everything`), a test that no environment ran."""
    faults = []
    for interpreter in interpreters:
        if not _passed_on(interpreter.version, results):
            faults.append(f"Python {dotted(interpreter.version)} is installed, but passed no test")
    ran = {name for each in results for name in each.ran}
    deselected = {name for each in results for name in each.deselected}
    never = sorted(deselected - ran) if everything else []
    faults += [f"no environment of the matrix runs {name}" for name in never]
    return faults


def print_summary(results: Sequence[Result], faults: Sequence[str], interpreters: Sequence[Interpreter]) -> int:
    """Print failures, a table, the skips and the total; return the exit status of the whole run.

    Failures are repeated here, as their original output has scrolled away by then.
    """
    for each in results:
        for name, why in each.failures.items():
            print(f"\nFAILED in {each.environment}: {name}\n{textwrap.indent(why, '    ')}")
    print(f"\n{'environment':<18}{'result':<8}{'passed':>8}{'failed':>8}{'skipped':>9}{'seconds':>9}")
    for each in results:
        counts = f"{each.passed:>8}{each.failed:>8}{each.skipped:>9}"
        print(f"{each.environment:<18}{each.word:<8}{counts}{each.seconds:>9.0f}")
    present = [interpreter.version for interpreter in interpreters]
    ran = [version for version in present if _passed_on(version, results)]
    print(f"\nPython ran: {_list(ran)}")
    print(f"Python installed, but not run: {_list(v for v in present if v not in ran)}")
    print(f"Python missing on this machine: {_list(v for v in SUPPORTED if v not in present)}")

    skips: Counter[str] = Counter()
    for each in results:
        skips.update(each.skips)
    print(f"Skipped: {skips.total()}")
    for reason, count in skips.most_common():
        print(f"  {count} x {reason}")
    for fault in faults:
        print(f"FAULT: {fault}")
    passed = sum(each.passed for each in results)
    failed = sum(each.failed for each in results) + len(faults)
    skipped = sum(each.skipped for each in results)
    print(f"\n{passed} passed, {failed} failed, {skipped} skipped", flush=True)
    return 0 if results and not faults and all(each.ok for each in results) else 1


def prefix_of(version: tuple[int, int]) -> str:
    """Return the prefix of a Python version's tox environments, such as `py312-`."""
    return "py{}{}-".format(*version)


def _passed_on(version: tuple[int, int], results: Iterable[Result]) -> bool:
    return any(each.environment.startswith(prefix_of(version)) and each.passed for each in results)


def _list(versions: Iterable[tuple[int, int]]) -> str:
    return ", ".join(map(dotted, versions)) or "none"
