"""The table and the chart of `benchmarks.workloads` say truly which goals are missed."""

from __future__ import annotations

import re

from benchmarks.report import Result, draw_chart, format_table

SECTIONS = {
    "one node": [
        Result("quick", 2_000, 1_000, goal=1.2),
        Result("slow", 500, 1_000, goal=1.2),
        Result("cheap", 2, 1, goal=2.5, unit=" ms", other_name="a put"),
        Result("dear", 4, 1, goal=2.5, unit=" ms", other_name="a put"),
    ]
}


def test_missed_goals_are_bold() -> None:
    """A rate must reach its goal, and a cost must stay below it."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in format_table(SECTIONS).splitlines()]
    assert rows[3:] == [
        ["quick", "2,000/s", "etcd: 1,000/s", "2.00", "≥ 1.2"],
        ["slow", "500/s", "etcd: 1,000/s", "**0.50**", "≥ 1.2"],
        ["cheap", "2 ms", "a put: 1 ms", "2.00", "≤ 2.5"],
        ["dear", "4 ms", "a put: 1 ms", "**4.00**", "≤ 2.5"],
    ]


def test_only_an_advantage_points_right() -> None:
    """A higher cost points left, like a lower rate."""
    lengths = [int(end) - int(start) for start, end in re.findall(r'd="M(\d+) \d+H(\d+)"', draw_chart(SECTIONS))]
    assert [length / abs(lengths[0]) for length in lengths] == [1, -1, -1, -2]
