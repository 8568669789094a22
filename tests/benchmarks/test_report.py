"""The table and the chart of `benchmarks.workloads` show the ratios truly."""

from __future__ import annotations

import re

from benchmarks.rig.report import Result, draw_chart, format_table

SECTIONS = {
    "one node": [
        Result("quick", 2_000, 1_000, ratios=(2.0, 2.5, 1.75)),
        Result("slow", 500, 1_000),
        Result("cheap", 2, 1, unit=" ms", other_name="a put"),
        Result("dear", 4, 1, unit=" ms", other_name="a put"),
    ]
}


def test_a_row_has_both_figures_and_their_ratio() -> None:
    """Rates and costs have their units, and a ratio has the range of its rounds."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in format_table(SECTIONS).splitlines()]
    assert rows[3:] == [
        ["quick", "2,000/s", "etcd: 1,000/s", "2.00", "1.75 to 2.50"],
        ["slow", "500/s", "etcd: 1,000/s", "0.50", ""],
        ["cheap", "2 ms", "a put: 1 ms", "2.00", ""],
        ["dear", "4 ms", "a put: 1 ms", "4.00", ""],
    ]


def test_only_an_advantage_points_right() -> None:
    """A higher cost points left, like a lower rate."""
    lengths = [int(end) - int(start) for start, end in re.findall(r'd="M(\d+) \d+H(\d+)"', draw_chart(SECTIONS))]
    assert [length / abs(lengths[0]) for length in lengths] == [1, -1, -1, -2]
