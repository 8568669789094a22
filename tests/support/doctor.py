"""Waits for `raftkv doctor` to report certain findings."""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Mapping
from typing import Any

from raftkv_testing.deployment import wait_for
from tests.support.commands import run_here

INTERVAL_S = 0.2
"""Between two runs, which would otherwise take the processor from the nodes."""


def findings_of(
    checks: Collection[str], *words: str, environ: Mapping[str, str], with_notes: bool = True
) -> dict[str, Any]:
    """Run the doctor until exactly these checks report something, and return a finding of each. The exit code must
    match them."""
    last: list[Any] = []

    def reports_them() -> bool:
        time.sleep(INTERVAL_S if last else 0)
        last[:] = [ended := run_here("doctor", "--json", *words, environ=environ)]
        if not ended.stdout:
            return False
        last[:] = findings = [
            each for each in json.loads(ended.stdout)["findings"] if with_notes or each["severity"] != "note"
        ]
        assert ended.returncode == any(each["severity"] != "note" for each in findings)
        return {each["check"] for each in findings} == set(checks)

    try:
        wait_for(reports_them, f"the findings {checks}")
    except AssertionError as error:
        raise AssertionError(f"{error}: {last}") from None
    return {each["check"]: each for each in last}
