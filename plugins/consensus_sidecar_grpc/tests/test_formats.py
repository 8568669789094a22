"""The program checks each entry's format, so it must know the formats that the core proposes."""

from __future__ import annotations

import re
from pathlib import Path

from raftkv_core.limits import FORMATS_REPORTED

SOURCE = Path(__file__).parents[1] / "sidecar" / "internal" / "entries" / "entries.go"


def test_the_program_accepts_the_newest_format() -> None:
    """Otherwise the newest commands work with every engine but this one."""
    assert re.findall(r"FormatMost += (\d+)", SOURCE.read_text("utf-8")) == [str(max(FORMATS_REPORTED))]
