"""In docs/use/comparison.md, each claim about RaftKV names an existing test, and each about others has a source."""

from __future__ import annotations

import re

from tools.docs.check import ROOT

PAGE = (ROOT / "docs/use/comparison.md").read_text("utf-8")
TABLES = [
    {cells[0]: cells[1:] for line in table.splitlines()[2:] for cells in [line.strip("| ").split(" | ")]}
    for table in re.findall(r"(?:^\|.*\n)+", PAGE, re.MULTILINE)
]


def test_each_line_of_ours_is_held_by_a_test() -> None:
    """Renaming a test requires updating its claim."""
    claims, held = TABLES
    assert list(claims) == list(held)
    for claim, (tests,) in held.items():
        named = re.findall(r"`([\w/]+\.py)::(\w+)`", tests)
        assert named, claim
        for path, name in named:
            assert f"\ndef {name}(" in (ROOT / path).read_text("utf-8"), f"{path}::{name}"


def test_each_word_on_others_has_a_source() -> None:
    """Each claim cites a source, or says that there is none to cite."""
    for claim, (_ours, *theirs) in TABLES[0].items():
        assert len(theirs) == 4
        assert all("](https://" in cell or cell == "—" for cell in theirs), claim
